//! The two programs of the package `lunfs`.

use std::process::Command;

use lunfs_harness::{Fixture, program, stderr_of};

/// Both programs have the same dependencies, so a single `use` would link these into the daemon.
#[test]
fn only_the_backup_program_has_network_clients_ciphers_and_c() {
    for symbol in ["6rustls", "4ureq", "ring_core_", "ZSTD_compress", "12lunfs_restic"] {
        let search = |program| Command::new("grep").args(["-qF", symbol, program]).status();
        let programs = [env!("CARGO_BIN_EXE_lunfs-backup"), env!("CARGO_BIN_EXE_lunfs")];
        assert_eq!(programs.map(|it| search(it).unwrap().code()), [Some(0), Some(1)], "{symbol}");
    }
}

#[test]
fn a_missing_backup_program_is_named_with_its_place() {
    let fixture = Fixture::empty("alone");
    let alone = fixture.0.join("lunfs");
    std::fs::hard_link(program(), &alone).unwrap();
    for arguments in [&["backup", "list"][..], &["demo"]] {
        let output = Command::new(&alone).args(arguments).output().unwrap();
        let names_it = stderr_of(&output).contains("alone/lunfs-backup is missing");
        assert!(output.status.code() == Some(2) && names_it, "{output:?}");
    }
}
