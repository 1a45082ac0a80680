//! The program behind `lunfs backup`. It alone links the crate `lunfs-backup`.

fn main() -> std::process::ExitCode {
    lunfs_backup::main()
}
