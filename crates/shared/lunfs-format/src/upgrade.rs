//! The features that an upgrade adds to a volume, and its states in `incompat` of the superblock.

/// Map entries of disks may have several runs and a mask of zeroed blocks. An older version would
/// take them for damage.
pub(crate) const INCOMPAT_SUBEXTENTS: u64 = 8;
/// The upgrade to subextents has begun: older versions must stay away, but a host may be left.
pub(crate) const INCOMPAT_UPGRADING: u64 = 16;
/// Disks may be anchored. An older version would trim and snapshot them under their writers.
pub(crate) const INCOMPAT_ANCHORS: u64 = 32;
/// The upgrade to anchors has begun. Versions with subextents alone must stay away.
pub(crate) const INCOMPAT_UPGRADING_ANCHORS: u64 = 64;
/// Disks may have flush logs. An older version would lose the writes in them.
pub(crate) const INCOMPAT_FLUSH_LOGS: u64 = 128;
/// The upgrade to flush logs has begun.
pub(crate) const INCOMPAT_UPGRADING_FLUSH_LOGS: u64 = 256;
/// The bits that an upgrade changes.
pub(crate) const INCOMPAT_UPGRADE: u64 = INCOMPAT_SUBEXTENTS
    | INCOMPAT_UPGRADING
    | INCOMPAT_ANCHORS
    | INCOMPAT_UPGRADING_ANCHORS
    | INCOMPAT_FLUSH_LOGS
    | INCOMPAT_UPGRADING_FLUSH_LOGS;

/// A feature that no older host may meet. A volume gains them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub enum Feature {
    /// Since 0.4.0.
    Subextents,
    /// Since 0.6.0.
    Anchors,
    /// Since 0.7.0.
    FlushLogs,
}

impl Feature {
    /// All of them, oldest first.
    pub const ALL: [Feature; 3] = [Feature::Subextents, Feature::Anchors, Feature::FlushLogs];
    /// A version that knows this one knows all.
    pub const NEWEST: Feature = Feature::FlushLogs;
    /// The newest one of the last release. A writable mount adds all up to it before it serves.
    pub const REQUIRED: Feature = Feature::FlushLogs;

    /// Its name in output.
    pub fn name(self) -> &'static str {
        match self {
            Feature::Subextents => "subextents",
            Feature::Anchors => "anchors",
            Feature::FlushLogs => "flush_logs",
        }
    }

    /// The state in which older versions refuse the superblock, but a host that has read it before
    /// may be left.
    pub fn begun(self) -> Upgrade {
        match self {
            Feature::Subextents => Upgrade::SubextentsBegun,
            Feature::Anchors => Upgrade::AnchorsBegun,
            Feature::FlushLogs => Upgrade::FlushLogsBegun,
        }
    }

    /// The state in which no older host is left, and none can join.
    pub fn complete(self) -> Upgrade {
        match self {
            Feature::Subextents => Upgrade::Subextents,
            Feature::Anchors => Upgrade::Anchors,
            Feature::FlushLogs => Upgrade::Complete,
        }
    }
}

/// How far a volume has been upgraded. It passes through these states in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Upgrade {
    /// It has no feature.
    Original,
    /// See [`Feature::begun`].
    SubextentsBegun,
    /// As 0.4.0 and 0.5.0 format it.
    Subextents,
    /// See [`Feature::begun`].
    AnchorsBegun,
    /// As 0.6.0 formats it.
    Anchors,
    /// See [`Feature::begun`].
    FlushLogsBegun,
    /// It has all features. New volumes start here.
    Complete,
}

impl Upgrade {
    /// All states, in order.
    pub const ALL: [Upgrade; 7] = [
        Upgrade::Original,
        Upgrade::SubextentsBegun,
        Upgrade::Subextents,
        Upgrade::AnchorsBegun,
        Upgrade::Anchors,
        Upgrade::FlushLogsBegun,
        Upgrade::Complete,
    ];

    /// Whether hosts may use this feature.
    pub fn has(self, feature: Feature) -> bool {
        self >= feature.complete()
    }

    /// The feature whose upgrade runs, or was interrupted.
    pub fn unfinished(self) -> Option<Feature> {
        Feature::ALL.into_iter().find(|feature| self == feature.begun())
    }

    /// The newest feature that a version must know to mount the volume.
    pub fn required(self) -> Option<Feature> {
        Feature::ALL.into_iter().rfind(|feature| self >= feature.begun())
    }

    /// Whether one write of an upgrade can leave the two copies of a superblock in these states.
    pub(crate) fn is_near(self, other: Upgrade) -> bool {
        (self as u8).abs_diff(other as u8) <= 1
    }

    pub(crate) fn bits(self) -> u64 {
        match self {
            Upgrade::Original => 0,
            Upgrade::SubextentsBegun => INCOMPAT_UPGRADING,
            Upgrade::Subextents => INCOMPAT_SUBEXTENTS,
            Upgrade::AnchorsBegun => INCOMPAT_SUBEXTENTS | INCOMPAT_UPGRADING_ANCHORS,
            Upgrade::Anchors => INCOMPAT_SUBEXTENTS | INCOMPAT_ANCHORS,
            Upgrade::FlushLogsBegun => Upgrade::Anchors.bits() | INCOMPAT_UPGRADING_FLUSH_LOGS,
            Upgrade::Complete => Upgrade::Anchors.bits() | INCOMPAT_FLUSH_LOGS,
        }
    }

    /// `None`: no upgrade sets these bits.
    pub(crate) fn of(incompat: u64) -> Option<Upgrade> {
        Upgrade::ALL.into_iter().find(|state| state.bits() == incompat & INCOMPAT_UPGRADE)
    }
}
