//! The two programs of the package `lunfs`.

use std::process::Command;

use lunfs_harness::{Fixture, stderr_of};

/// Both programs have the same dependencies, so a single `use` would link these into the daemon.
#[test]
fn only_the_backup_program_has_network_clients_ciphers_and_c() {
    for symbol in ["6rustls", "4ureq", "ring_core_", "ZSTD_compress", "12lunfs_restic"] {
        let search = |program| Command::new("grep").args(["-qF", symbol, program]).status();
        let programs = [env!("CARGO_BIN_EXE_lunfs-backup"), env!("CARGO_BIN_EXE_lunfs")];
        assert_eq!(
            programs.map(|program| search(program).unwrap().code()),
            [Some(0), Some(1)],
            "{symbol}"
        );
    }
}

#[test]
fn a_missing_backup_program_is_named_with_its_place() {
    let fixture = Fixture::empty("alone");
    let alone = fixture.own_program();
    for arguments in [&["backup", "list"][..], &["demo"]] {
        let output = Command::new(&alone).args(arguments).output().unwrap();
        let names_it =
            stderr_of(&output).contains(&format!("{}-backup is missing", alone.display()));
        assert!(output.status.code() == Some(2) && names_it, "{output:?}");
    }
}

#[lunfs_needs::test_needs(fuse)]
fn lost_output_is_a_failure_but_prevents_no_backup() {
    let site = super::site::Site::new("output");
    site.ok("init; for d in a/d a/e; do lunfs disk create $d --size 1M; done");
    for line in ["create --each a/d a/e", "list --json"] {
        site.refused(&format!("lunfs backup {line} >/dev/full"), "cannot write the output");
    }
    site.ok("lunfs backup verify a/d a/e");
}
