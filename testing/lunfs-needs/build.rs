//! Probes the machine, and passes `name=reason;` for each need as `LUNFS_NEEDS`. The reason is
//! empty if the need is met.

#[path = "../lunfs-harness/src/needs.rs"]
mod needs;

fn main() {
    let reasons = needs::ALL.iter().map(|(name, ..)| (name, needs::unmet(name)));
    let reasons: Vec<_> = reasons.map(|(name, why)| (name, why.unwrap_or_default())).collect();
    let table: String = reasons.iter().map(|(name, why)| format!("{name}={why};")).collect();
    println!("cargo::rustc-env=LUNFS_NEEDS={table}");
    println!("cargo::rerun-if-env-changed=USER");
    println!("cargo::rerun-if-env-changed=HOME");
    // Each new probe rebuilds the tests. A need that is lost later needs none: its tests fail.
    if reasons.iter().any(|(_, why)| !why.is_empty()) {
        println!("cargo::rerun-if-changed=/usr/bin");
        println!("cargo::rerun-if-changed=/usr/sbin");
    }
}
