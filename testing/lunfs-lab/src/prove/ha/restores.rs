//! `guest-restore`: a Debian guest with QEMU's agent writes to SQLite without syncing. Its frozen
//! backup is restored as files, as a new VM and in place, and that is rolled back.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use xtask::{packages, shell, tools};

use super::libvirt;
use super::machine::{DIR, Machine};
use crate::prove::world::World;
use crate::prove::{Measurement, Params, wait_within};
use crate::vm::{BOOT_LIMIT, NO_TRACING};

/// Notes what the database has at the boot, and then adds rows. No write reaches the disk unasked.
const INIT: &str = r#"#!/bin/sh
export PATH=/usr/sbin:/usr/bin
echo 0 >/proc/sys/vm/dirty_writeback_centisecs
modprobe virtio_console; mkdir -p /srv/db; cd /srv/db
sql() { sqlite3 data "pragma synchronous = off; $1"; }
sql 'create table if not exists rows (data)'
echo $(sql 'pragma integrity_check; select count(*) from rows') >/run/at-boot
add() { sql 'insert into rows values (randomblob(9000))'; }
add; add; echo unsynced >note
qemu-ga --daemonize --path $(echo /dev/vport*p1) --statedir /run
while add; do sleep 0.2; done"#;

/// Makes the guest's image of the tree, and then adds libguestfs to that.
const INSTALL: &str = r#"export DEBIAN_FRONTEND=noninteractive
install() { chroot $0 apt-get install -yq --no-install-recommends "$@"; chroot $0 apt-get clean; }
install linux-image-cloud-amd64 qemu-guest-agent sqlite3
echo '/dev/vda / ext4 defaults 0 0' >$0/etc/fstab; printf %s "$1" >$0/init; chmod +x $0/init
mke2fs -q -t ext4 -d $0 $0.raw 1G; mv $0.raw $0/guest.raw
install guestfish"#;

/// `inside VM LINE` runs a line in a guest.
const FUNCTIONS: &str = r#"
agent() { virsh qemu-agent-command $1 "{\"execute\": \"$2\", \"arguments\": {$3}}"; }
inside() {
    line="\"path\": \"sh\", \"arg\": [\"-c\", \"$2\"], \"capture-output\": true"
    pid=$(agent $1 guest-exec "$line" | grep -o '[0-9]*')
    while said=$(agent $1 guest-exec-status "\"pid\": $pid"); do
        case $said in *'"exited":true'*) break ;; esac; sleep 0.2
    done
    echo "$said" | sed -n 's/.*"out-data":"\([^"]*\).*/\1/p' | base64 -d
}"#;

const GUESTFISH: &str = r#"cat >/run/bin/guestfish <<END
#!/bin/sh
exec unshare -m sh -ec 'for dir in dev proc sys run; do mount --rbind /\$dir $tree/\$dir; done
    export LIBGUESTFS_BACKEND_SETTINGS=force_tcg
    exec chroot $tree /usr/bin/guestfish "\$@"' sh "\$@"
END
chmod +x /run/bin/guestfish"#;

fn debian() -> Result<PathBuf> {
    let dir = packages::dir("debian-agent");
    if !dir.exists() {
        let new = dir.with_extension(format!("new-{}", std::process::id()));
        let mut bootstrap = shell::command("debootstrap", ["--variant=minbase", "bookworm"]);
        shell::output(bootstrap.arg(&new).arg(packages::mirror()?))?;
        shell::output(shell::command("sh", ["-ec", INSTALL]).arg(&new).arg(INIT))?;
        fs::rename(new, &dir)?;
    }
    Ok(dir)
}

/// Starts a guest, and returns the rows that its intact database had then.
fn boot(machine: &Machine, name: &str) -> Result<u32> {
    machine.run(&format!("virsh start {name}"))?;
    let answers = || Ok(machine.run(&format!("sleep 1; virsh domtime {name}")).is_ok());
    wait_within("the guest's agent", BOOT_LIMIT, answers)?;
    rows_in(&machine.run(&format!("{FUNCTIONS}\ninside {name} 'cat /run/at-boot'"))?)
}

fn rows_in(report: &str) -> Result<u32> {
    let words = Vec::from_iter(report.split_whitespace());
    ensure!(words.len() == 2 && words[0] == "ok", "the database is damaged: {report}");
    Ok(words[1].parse()?)
}

/// Runs the backup and the restores.
pub fn run(params: &Params) -> Result<Measurement> {
    tools::install_bootstrap()?;
    let packages = libvirt::packages()?;
    let debian = debian()?;
    let tree = debian.display();
    let mut world = World::new("guest-restore", params.is_slice)?;
    world.format_image("6G")?;
    let machine = libvirt::boot_without_agent(&world, "m1", &packages, "root", ":")?;
    let domain = format!(
        "<domain type='qemu'><name>db</name><genid/><memory unit='MiB'>512</memory>
        <os><type arch='x86_64' machine='q35'>hvm</type><kernel>{tree}/vmlinuz</kernel>
        <initrd>{tree}/initrd.img</initrd><cmdline>root=/dev/vda rw init=/init console=ttyS0 \
        no_timer_check mitigations=off {NO_TRACING}</cmdline></os><features><acpi/></features>
        <devices><controller type='usb' model='none'/><memballoon model='none'/>
        <disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/>
        <source file='{DIR}/db/db-0.raw'/><target dev='vda' bus='virtio'/></disk>
        <interface type='user'><model type='virtio'/><rom enabled='no'/></interface>
        <serial type='file'><source path='{}'/></serial>
        <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
        </devices></domain>",
        world.path("logs/db.console").display()
    );
    fs::write(world.path("domain.xml"), domain)?;
    machine.run(&format!(
        "tree={tree}; {GUESTFISH}\nrm -rf /etc/lunfs; lunfs backup init --save --repo $PWD/repo
        mkdir {DIR}/db; lunfs disk create {DIR}/db/db-0.raw --from $tree/guest.raw
        virsh define domain.xml; lunfs vm add db"
    ))?;
    boot(&machine, "db")?;
    print!("{}", machine.run("lunfs run-timer backup; lunfs backup list | grep ' yes '")?);
    let foreign = "virsh domfsfreeze db; lunfs vm snapshot create db beside | grep 'power loss'
        virsh domfsthaw db | grep 'Thawed 1'; sleep 2
        lunfs vm snapshot create db late | grep frozen";
    machine.run(foreign)?;

    let query = "'pragma integrity_check; select count(*) from rows'";
    let fetched = machine.run(&format!(
        "lunfs vm restore db --file /srv/db --file /etc/fstab --to /run >&2; cd /run/db-*
        grep -q unsynced srv/db/note; grep -q vda etc/fstab
        LD_LIBRARY_PATH={tree}/usr/lib/x86_64-linux-gnu {tree}/usr/bin/sqlite3 srv/db/data {query}"
    ))?;
    let rows = rows_in(&fetched)?;
    machine.run("lunfs vm restore db --as old --instant; virsh destroy db")?;
    ensure!(boot(&machine, "old")? == rows && rows >= 2, "the new VM has other rows than {rows}");
    machine.run("virsh dumpxml old | grep \"link state='down'\"; virsh destroy old")?;
    print!("{}", machine.run("lunfs vm restore db")?);
    ensure!(boot(&machine, "db")? == rows, "the restored VM has other rows than {rows}");
    machine.run("virsh destroy db; lunfs vm snapshot rollback db late")?;
    let later = boot(&machine, "db")?;
    machine.run("virsh destroy db")?;
    drop(machine);
    world.done();
    Ok(Measurement {
        measured: format!("{rows} rows in each of 3 restores, {later} in a later snapshot"),
        bound: "intact databases, with the writes that the guest has not synced".into(),
        passed: later > rows,
    })
}
