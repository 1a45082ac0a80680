//! The dirty log: a bitmap of the guest pages that the daemon has written, which a migrating client
//! sends again. vhost-user, "Migration".
//!
//! Invariant: a page is marked after it was written, and before its request completes.

use std::borrow::Borrow;

use super::memory::{Memory, Span};
use super::virtqueue::ProtocolError;

/// Bytes per bit.
const PAGE: u64 = 4096;

#[derive(Debug, Default)]
pub struct DirtyLog {
    /// The client has negotiated `VHOST_F_LOG_ALL`.
    pub is_enabled: bool,
    bitmap: Option<Span>,
    /// Pages were written before the client sent its bitmap. QEMU starts the rings first if a
    /// device starts during a migration.
    has_missed: bool,
}

impl DirtyLog {
    pub fn set_bitmap(&mut self, bitmap: Span, memory: &Memory) -> Result<(), ProtocolError> {
        self.bitmap = Some(bitmap);
        if std::mem::take(&mut self.has_missed) { self.mark(memory.spans()) } else { Ok(()) }
    }

    /// The client no longer reads the bitmap of a device that has stopped.
    pub fn drop_bitmap(&mut self) {
        self.bitmap = None;
    }

    /// Whether the bitmap, if any, is backed by local RAM.
    pub fn is_direct(&self) -> bool {
        self.bitmap.as_ref().is_none_or(Span::is_direct)
    }

    /// Marks guest memory as written.
    pub fn mark(
        &mut self,
        spans: impl Iterator<Item = impl Borrow<Span>>,
    ) -> Result<(), ProtocolError> {
        if !self.is_enabled {
            return Ok(());
        }
        for span in spans {
            let Some(bitmap) = &self.bitmap else {
                self.has_missed = true;
                break;
            };
            let range = span.borrow().guest_range();
            let pages = range.start / PAGE..range.end.div_ceil(PAGE);
            if pages.end.div_ceil(8) > bitmap.len() as u64 {
                return Err(ProtocolError("dirty log smaller than guest memory"));
            }
            for byte in pages.start / 8..pages.end.div_ceil(8) {
                let below = |page: u64| (1_u16 << page.saturating_sub(8 * byte).min(8)) - 1;
                bitmap.set_bits(byte as usize, (below(pages.end) & !below(pages.start)) as u8);
            }
        }
        Ok(())
    }
}
