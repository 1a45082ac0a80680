//! Text for people has no retired terms.

use lunfs_harness::{Fixture, run_ok};
use lunfs_needs::test_needs;

use super::words;

const RETIRED: [&str; 6] = ["pulse", "pulses", "life", "rings", "cluster", "clusters"];

#[test_needs(fuse)]
fn text_has_the_standard_terms() {
    let fixture = Fixture::new("terms");
    let _a = fixture.mount("a");
    for line in [
        "format --size 256M other.img",
        "info a",
        "hosts a",
        "hosts volume.img",
        "inspect volume.img",
        "inspect volume.img slot 0",
    ] {
        let text = run_ok(&fixture, &words(line)).to_lowercase();
        let mut all = text.split(|c: char| !c.is_alphabetic());
        assert!(!all.any(|word| RETIRED.contains(&word)), "{line}: {text}");
    }
}
