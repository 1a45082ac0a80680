//! `apparmor`: each kind of VM starts under the libvirt of Debian 13, whose kernel enforces
//! AppArmor, with no rules but those of the packages. The VMs run only their firmware.

use std::fs;

use anyhow::{Context, Result, ensure};
use xtask::{package, root, shell, tools};

use super::{new_scratch, tree};
use crate::prove::{Measurement, Params};

const SCRIPT: &str = include_str!("apparmor.sh");
const TIME_LIMIT: &str = "1100";

/// Arguments: the tree, the image, the package of lunfs, and the script.
const MAKE_ROOT: &str = r#"
mke2fs -q -F -t ext4 -d "$1" "$2" 3G
mkdir "$2.mount"
mount -o loop "$2" "$2.mount"
cp "$3" "$2.mount/lunfs.deb"
printf %s "$4" >"$2.mount/prove"
chroot "$2.mount" dpkg --install /lunfs.deb
umount "$2.mount"
"#;

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let binary = package::binary(params.binary.as_deref())?;
    let tree = tree::with_apparmor()?;
    let scratch = new_scratch("apparmor")?;
    fs::create_dir_all(&scratch)?;
    let image = scratch.join("root.img");
    let package = package::build(&root(), &binary, 1, &scratch)?;
    let mut make = shell::command("unshare", ["--mount", "sh", "-ec", MAKE_ROOT, "make-root"]);
    shell::output(make.args([&tree, &image, &package]).arg(SCRIPT))?;
    let console = scratch.join("console");
    let line = "root=/dev/vda rw console=ttyS0 quiet systemd.default_timeout_start_sec=600 \
        systemd.default_device_timeout_sec=600 systemd.run=\"/bin/sh -e /prove\" \
        systemd.run_success_action=poweroff-force systemd.run_failure_action=poweroff-force";
    let mut qemu = tools::qemu_system();
    qemu.args(["-m", "3G", "-smp", "2", "-nodefaults", "-display", "none", "-append", line]);
    qemu.arg("-kernel").arg(tree.join("vmlinuz")).arg("-initrd").arg(tree.join("initrd.img"));
    qemu.arg("-drive").arg(format!("file={},format=raw,if=virtio,cache=unsafe", image.display()));
    qemu.arg("-serial").arg(format!("file:{}", console.display()));
    let mut limited = shell::command("timeout", [TIME_LIMIT]);
    limited.arg(qemu.get_program()).args(qemu.get_args());
    limited.envs(qemu.get_envs().filter_map(|(name, value)| Some((name, value?))));
    shell::output(&mut limited).with_context(|| console.display().to_string())?;
    let said = String::from_utf8_lossy(&fs::read(&console)?).into_owned();
    ensure!(said.contains("\nall have started"), "{said}");
    let kinds = Vec::from_iter(said.lines().filter_map(|line| line.strip_prefix("enforced: ")));
    fs::remove_dir_all(scratch)?;
    Ok(Measurement {
        measured: format!("confined, and running: {}", kinds.join(", ")),
        bound: "each starts, and AppArmor denies no file of lunfs".into(),
        passed: true,
    })
}
