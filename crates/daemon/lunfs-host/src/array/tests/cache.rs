//! Restarts of an array with a volatile write cache.

use super::*;

/// What happens between a write and its flush.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Restart,
    /// The host reads the keys and registers again before it flushes.
    RestartAndRenewal,
    /// Other hosts raise the generation before this one has new sessions.
    RestartAndLateReturn,
    NewSessions,
    Preemption,
}

/// Whether a flush succeeds after the event.
fn flushes(write_cache: bool, is_dirty: bool, event: Event) -> bool {
    let san = San::new(Config { write_cache, ..Config::default() });
    block_on(async {
        let cables = san.cables("a");
        let a = join(array(san.probe(&cables).await.unwrap()), 1).await;
        a.status().await.unwrap();
        let lun = ArrayLun::new(UringLun::start(Arc::clone(&a.source)).unwrap(), a.clone());
        lun.write(AT, vec![1; 4096], false, Instant::FAR).await.unwrap();
        if !is_dirty {
            lun.flush().await.unwrap();
        }
        match event {
            Event::NewSessions => {}
            Event::Preemption => {
                let b = san.host("b", 2).await;
                b.preempt(key(2), Some(key(1)), AllRegistrants).await.unwrap();
            }
            _ => san.unit.power_loss().unwrap(),
        }
        if event == Event::RestartAndLateReturn {
            san.host("b", 2).await;
            san.host("c", 3).await;
        }
        match event {
            Event::NewSessions | Event::RestartAndLateReturn => {
                cables.0.borrow_mut().iter_mut().for_each(|cable| cable.1.isid += 1);
            }
            Event::RestartAndRenewal => {
                a.status().await.unwrap();
                join(a.clone(), 1).await;
            }
            // It collects the unit attention, which the kernel would count.
            Event::Restart | Event::Preemption => drop(a.read(0, 512).await),
        }
        let flushed = lun.flush().await;
        assert_eq!(flushed, lun.flush().await, "the result stays");
        assert!(matches!(flushed, Ok(()) | Err(IoError::Unflushed(_))), "{flushed:?}");
        flushed.is_ok()
    })
}

/// A guest's next flush succeeded, although a crash of the target had lost its writes.
#[test]
fn a_flush_fails_only_if_a_restart_has_lost_writes_in_the_cache() {
    for event in [Event::Restart, Event::RestartAndRenewal, Event::RestartAndLateReturn] {
        let found = [(true, true), (true, false), (false, true)];
        let found = found.map(|(has_cache, is_dirty)| flushes(has_cache, is_dirty, event));
        assert_eq!(found, [false, true, true], "{event:?}");
    }
    for event in [Event::NewSessions, Event::Preemption] {
        assert!(flushes(true, true, event), "{event:?}");
    }
}
