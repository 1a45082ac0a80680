//! Fencing tokens of VMs without image locks (R37). Pure: `file/vms.rs` enforces the decisions,
//! and `range_lock/vm.rs` draws and uses the tokens.
//!
//! The VM's manager announces each start and each migration, and the host draws the file's next
//! number. A VM writes only while no higher number has started or written.

/// What a manager is about to do with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Occasion {
    /// It starts a VM.
    Start,
    /// It starts the destination of a live migration.
    Incoming,
    /// It gives the file to a running VM, which may have it already.
    Running,
}

/// The right of one VM on one host to write one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    /// Higher than all that were drawn before.
    pub number: u64,
    /// Its first write takes the file from a live host.
    pub is_incoming: bool,
    /// It writes again when its successor has gone. That suits the state of a TPM: the destination
    /// writes it before the migration is decided, and the source has all of it in memory.
    pub may_return: bool,
}

/// The counters of a file. Neither ever falls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tokens {
    /// The highest number that was drawn.
    pub drawn: u64,
    /// The lowest that may write.
    pub floor: u64,
}

impl Tokens {
    /// Draws a token, which fences nothing yet: its VM may never start.
    pub fn draw(&mut self, occasion: Occasion) -> Token {
        self.drawn = self.drawn.max(self.floor).saturating_add(1);
        Token { number: self.drawn, is_incoming: occasion == Occasion::Incoming, may_return: false }
    }

    /// Whether a later VM has started or written.
    pub fn fences(self, token: Token) -> bool {
        token.number < self.floor
    }

    /// Fences all earlier VMs: at the first write of a destination, and when any other VM opens the
    /// file for writing. Returns whether that takes the file from its present writer.
    pub fn redeem(&mut self, token: Token) -> bool {
        self.floor = self.floor.max(token.number);
        token.is_incoming && !self.fences(token)
    }
}
