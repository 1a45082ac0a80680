//! Guests that must learn of a failed flush, although their daemon ends (R24).

use super::*;

/// The error was lost with its connection, and the flush that the guest repeated succeeded.
#[test]
fn a_failed_flush_is_reported_until_a_connection_outlasts_the_error() {
    let flush = async |it: &Export| it.file.flush_for_client().await.map_err(|error| error.kind);
    with_site(Disk, async |site| {
        site.guest_writes(false, Crash, async |_| site.machine.failed_flushes.set(1)).await;
        let reconnect = async |export: &Export| {
            assert!(export.admits(GUEST).await);
            [flush(export).await, flush(export).await]
        };
        let once = [Err(Kind::Io), Ok(())];
        assert_eq!(site.daemon(false, Crash, reconnect).await, once);
        let twice = async |export: &Export| {
            assert_eq!(reconnect(export).await, once);
            export.exit(GUEST).await;
            assert_eq!(reconnect(export).await, once);
            sleep(&site.env, 5_000).await;
            assert_eq!(flush(export).await, Ok(()));
        };
        site.daemon(false, Restart, twice).await;
        assert_eq!(site.daemon(false, Restart, reconnect).await, [Ok(()); 2]);
    });
}

/// R43.
#[test]
fn no_flush_bypasses_the_core_until_the_failure_of_an_earlier_one_is_delivered() {
    with_site(Disk, async |site| {
        site.guest_writes(false, Crash, async |_| site.machine.failed_flushes.set(1)).await;
        let work = async |export: &Export| {
            assert!(export.admits(GUEST).await);
            let mut are_clean = Vec::new();
            for pause in [0, 0, 5_000] {
                sleep(&site.env, pause).await;
                export.write(0, &[1; BLOCK]).await;
                drop(export.file.flush_for_client().await);
                export.file.permit_flushes();
                are_clean.push(export.file.cache.is_clean(site.env.clock.now()));
            }
            are_clean
        };
        assert_eq!(site.daemon(false, Restart, work).await, [false, false, true]);
    });
}

/// It was told that its redo log was missing, which sent the administrator to look for that.
#[test]
fn a_guest_that_left_right_after_a_failed_flush_is_refused_for_that_reason() {
    for (is_shared, end) in [(false, Crash), (false, Restart), (true, Crash)] {
        for (has_flushed, has_left) in [(true, true), (true, false), (false, true)] {
            with_site(PlainFile, async |site| {
                site.guest_writes(is_shared, Crash, async |_| site.machine.failed_flushes.set(1))
                    .await;
                let fail = async |export: &Export| {
                    assert!(export.admits(GUEST).await);
                    assert!(!has_flushed || export.file.flush_for_client().await.is_err());
                    if has_left {
                        export.exit(GUEST).await;
                    }
                };
                site.daemon(is_shared, end, fail).await;
                // The next mount removes a log without clients. Any other is lost.
                site.machine.remove(Path::new(LOG));
                let why = site
                    .daemon(is_shared, Restart, async |export| export.refusal(GUEST).await)
                    .await;
                let expected = if has_left { Refusal::FlushFailed } else { Refusal::LogMissing };
                assert!(why.contains(&expected.to_string()), "{is_shared} {end:?}: {why}");
            });
        }
    }
}

/// The flush of another mount of its machine has failed, whose daemon also holds the redo log.
#[test]
fn a_guest_that_connects_after_a_failed_flush_is_refused_if_its_daemon_is_older() {
    for has_failed in [false, true] {
        with_site(SharedDisk, async |site| {
            let holder = Export::new(&site.other, &site.machine, site.id, true).await;
            assert!(holder.admits(2).await);
            let connect = async |export: &Export| {
                site.machine.failed_flushes.set(has_failed.into());
                assert!(export.admits(GUEST).await);
            };
            site.daemon(true, Crash, connect).await;
            let resumes = site.daemon(true, Restart, async |export| export.admits(GUEST).await);
            assert_eq!(resumes.await, !has_failed);
        });
    }
}
