//! The number of memory slots that a client is offered.
//!
//! QEMU refuses a daemon that offers fewer than an earlier one, and its guest then hangs. 0.7.0
//! offers 32, and `lunfs restart` may return to it. So only a guest that needs more gets more. Its
//! command line decides, which is the same for every daemon.

use lunfs_core::export::machine::Client;

use super::memory::REGIONS_MAX;

/// What 0.7.0 offers.
pub const FEW: usize = 32;
/// With more memory backends, those and the fixed regions of a machine may exceed [`FEW`].
const BACKENDS_MAX: usize = 24;

/// The slots for this client. If it is unknown they are few, since the number may always rise.
pub async fn offered_to(client: Option<Client>) -> usize {
    let Some(Client { pid, .. }) = client else { return FEW };
    // The read waits for a page fault of the client, which may wait for this thread.
    let line = tokio::task::spawn_blocking(move || std::fs::read(format!("/proc/{pid}/cmdline")));
    match line.await {
        Ok(Ok(line)) => needed_by(&String::from_utf8_lossy(&line)),
        _ => FEW,
    }
}

fn needed_by(command_line: &str) -> usize {
    let dynamic = ["dynamic-memslots=on", "dynamic-memslots=true", r#""dynamic-memslots":true"#];
    let is_dynamic = dynamic.iter().any(|option| command_line.contains(option));
    let backends = command_line.matches("memory-backend-").count();
    if is_dynamic || backends > BACKENDS_MAX { REGIONS_MAX } else { FEW }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_guest_that_needs_many_slots_is_offered_more_than_the_last_release_has() {
        let backend = "-object\0memory-backend-memfd,id=m,size=1G\0";
        for (line, slots) in [
            (backend.repeat(2), 32),
            (backend.repeat(25), 509),
            ("-device\0virtio-mem-pci,dynamic-memslots=on".into(), 509),
            (r#"{"driver":"virtio-mem-pci","dynamic-memslots":true}"#.into(), 509),
            (r#"{"driver":"virtio-mem-pci","dynamic-memslots":false}"#.into(), 32),
        ] {
            assert_eq!(needed_by(&line), slots, "{line}");
        }
    }
}
