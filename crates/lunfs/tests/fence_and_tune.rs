//! `lunfs fence` and `lunfs tune` on a volume of one machine.

use std::fs::{self, File};

use lunfs_harness::{Fixture, json, run_ok};
use lunfs_needs::test_needs;

#[test_needs(fuse)]
fn fence_ends_a_live_host_and_keeps_its_synced_data() {
    let fixture = Fixture::new("fence");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    fs::write(b.point.join("letter"), "precious").expect("a file");
    let held = File::open(b.point.join("letter")).expect("it exists");
    held.sync_all().expect("durable");
    let through_a = a.point.to_str().expect("UTF-8");

    assert_eq!(json(&fixture, &["fence", "b", through_a])["host"], "b");
    assert_eq!(fs::read_to_string(a.point.join("letter")).expect("it is readable"), "precious");
    assert!(fs::write(b.point.join("late"), "x").is_err());
    for host in ["a", "b", "nobody"] {
        let message = fixture.refused(&["fence", host, through_a]);
        assert!(message.contains(host), "{message}");
    }
}

#[test_needs(fuse)]
fn tune_changes_the_timing_and_label_of_an_unmounted_volume_only() {
    let fixture = Fixture::new("tune");
    let mut a = fixture.mount("a");
    fixture.refused(&["tune", "--timing", "quick", "volume.img"]);
    run_ok(&fixture, &["unmount", a.point.to_str().expect("UTF-8")]);
    a.wait_for_exit();

    let printed = run_ok(&fixture, &["tune", "--timing", "quick", "volume.img"]);
    assert!(printed.contains("taken over after 6000 ms"), "{printed}");
    run_ok(&fixture, &["tune", "--label", "ds2", "volume.img"]);
    assert_eq!(json(&fixture, &["info", "volume.img"])["label"], "ds2");
    let message = fixture.refused(&["tune", "--fence", "reservation", "volume.img"]);
    assert!(message.contains("SCSI"), "{message}");
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}
