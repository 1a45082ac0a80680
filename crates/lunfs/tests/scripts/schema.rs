//! Compares `lunfs schema` with the real output of every command, in both directions.
//!
//! For a new key, add a field to its record. If no step of
//! `run_all_commands` makes a command print it, add one, or a reason to `NOT_SHOWN`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use lunfs_api::reply::{Machine, Reservation};
use lunfs_format::SUPERBLOCK_COPIES;
use lunfs_harness::vmdk::{Delta, Vm};
use lunfs_harness::{Fixture, stderr_of, wait_until};
use lunfs_needs::test_needs;
use serde_json::{Value, json};

use super::namespace::with_group;
use super::server::Server;
use super::{Detached, hooks, kill_with_damaged_journal, overwrite_block, words};

/// Keys that an image file cannot show: command, key, and why. A final dot means all keys inside.
const NOT_SHOWN: &[(&str, &str, &str)] = &[
    ("export file", "not_yet", "image locks tell that to its clients"),
    ("export file", "loop_device", "a new export has none"),
    ("export nbd", "loop_device", "only a file export has one"),
    ("export vhost-user-blk", "loop_device", "only a file export has one"),
    ("export all", "exports[].loop_device", "needs a loop device"),
    ("export list", "exports[].loop_device", "needs a loop device"),
    ("detach", "remaining[].", "needs a loop device"),
    ("vm list", "vm_notes[]", "it reads the list first"),
    ("format", "unproven[]", "needs an array"),
    ("tune", "unproven[]", "needs an array"),
    ("format", "assumptions.", "needs an array"),
    ("tune", "assumptions.", "needs an array"),
    ("status", "mounts[].assumptions.", "needs an array"),
    ("info", "unmap_refusal", "an image takes space back"),
    ("status", "mounts[].grow_waits_for[]", "all hosts see the same image"),
    ("hosts", "fence", "needs an array"),
    ("hosts", "hosts[].late_writes_ms", "needs an array"),
    ("hosts", "hosts[].paths[]", "needs an array"),
];

/// Runs commands and compares their output with the schema.
struct Comparison<'f> {
    fixture: &'f Fixture,
    /// The entries of `lunfs schema --json`.
    commands: Vec<Value>,
    /// The keys that each command has printed.
    seen: BTreeSet<(String, String)>,
    mismatches: BTreeSet<String>,
}

/// The entries of a command's keys.
type Keys<'s> = BTreeMap<&'s str, &'s Value>;

fn keys_of(command: &Value) -> Keys<'_> {
    let keys = command["keys"].as_array().unwrap().iter();
    keys.map(|entry| (entry["key"].as_str().unwrap(), entry)).collect()
}

fn is_not_shown(command: &str, key: &str) -> bool {
    let covers = |listed: &str| listed == key || listed.ends_with('.') && key.starts_with(listed);
    NOT_SHOWN.iter().any(|(name, listed, _)| *name == command && covers(listed))
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "fraction",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

impl Comparison<'_> {
    /// Runs each line, which must succeed.
    fn run(&mut self, lines: &[&str]) {
        lines.iter().for_each(|line| self.run_with_code(line, 0));
    }

    fn run_with_code(&mut self, line: &str, code: i32) {
        let path = format!("{}/bin:{}", self.fixture.0.display(), std::env::var("PATH").unwrap());
        let mut command = self.fixture.command(&words(&format!("{line} --json")));
        let output = command.env("PATH", path).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        let printed = serde_json::from_slice(&output.stdout);
        let printed = printed.unwrap_or_else(|e| panic!("{line}: {e}: {}", stderr_of(&output)));
        // `inspect` has its source before its subcommand.
        let command = self.command(&line.replace("inspect volume.img", "inspect"));
        let codes = command["exit_codes"].as_array().unwrap();
        assert!(codes.iter().any(|listed| listed["code"] == code), "{line}: exit code {code}");
        self.compare_fields(&command, "", &printed);
    }

    /// Runs a line of shell that prints a job, and waits for that.
    fn run_job(&mut self, line: &str) {
        let printed =
            crate::lines::ok(self.fixture, &format!("PATH=$PWD/bin:$PATH; lunfs {line} --json"));
        let job: Value = serde_json::from_str(&printed).unwrap();
        self.compare_fields(&self.command(line), "", &job);
        self.run(&[&format!("job wait {}", job["id"].as_str().unwrap())]);
    }

    /// The entry with the longest name that the line begins with.
    fn command(&self, line: &str) -> Value {
        let name = |command: &&Value| format!("{} ", command["command"].as_str().unwrap());
        let matching = self.commands.iter().filter(|it| format!("{line} ").starts_with(&name(it)));
        matching.max_by_key(name).expect(line).clone()
    }

    fn compare_fields(&mut self, command: &Value, prefix: &str, object: &Value) {
        let (name, fields) = (&command["command"], object.as_object().expect(prefix));
        for (key, entry) in keys_of(command) {
            let field = key.strip_prefix(prefix).filter(|field| !field.contains(['.', '[']));
            if field.is_some_and(|field| !fields.contains_key(field)) && entry["optional"] == false
            {
                self.mismatches.insert(format!("{name}: {key} is absent, but not optional"));
            }
        }
        for (field, value) in fields {
            self.compare(command, &format!("{prefix}{field}"), value);
        }
    }

    fn compare(&mut self, command: &Value, key: &str, value: &Value) {
        let (name, kind) = (&command["command"], type_of(value));
        let Some(entry) = keys_of(command).remove(key) else {
            self.mismatches.insert(format!("{name}: {key} is printed, but not described"));
            return;
        };
        self.seen.insert((name.as_str().unwrap().into(), key.into()));
        match value {
            _ if entry["type"] == "any" => {}
            Value::Null if entry["nullable"] == true => {}
            _ if entry["type"] != kind => {
                self.mismatches.insert(format!("{name}: {key} is {kind}, not {}", entry["type"]));
            }
            Value::Object(_) => self.compare_fields(command, &format!("{key}."), value),
            Value::Array(all) => all.iter().for_each(|element| match element {
                Value::Object(_) => self.compare_fields(command, &format!("{key}[]."), element),
                _ => self.compare(command, &format!("{key}[]"), element),
            }),
            _ => {}
        }
    }

    /// The commands print an array's report as it is serialised here.
    fn compare_report(&mut self) {
        let (text, list) = (String::new, || vec![String::new()]);
        let report = Reservation {
            locking: "intents".into(),
            why_locking: "the LUN has no COMPARE AND WRITE".into(),
            rests_on: Some(text()),
            lun: text(),
            array: text(),
            devices: list(),
            devices_max: 1,
            state: text(),
            machines: vec![Machine { key: text(), host: Some(text()), paths: list() }],
            has_unread_slots: false,
            unproven: list(),
            ..Reservation::default()
        };
        for name in ["info", "hosts"] {
            self.compare(&self.command(name), "reservation", &json!(report));
        }
    }

    fn finish(mut self) {
        for command in &self.commands {
            let name = command["command"].as_str().unwrap();
            // These share one description and one printer.
            let is_alike = |other: &str| {
                let shares = |form: &str| [other, name].iter().all(|it| it.starts_with(form));
                other == name
                    || shares("inspect")
                    || shares("pool")
                    || (name, other) == ("ha balance", "ha evacuate")
            };
            if !keys_of(command).is_empty() && !self.seen.iter().any(|seen| seen.0 == name) {
                self.mismatches.insert(format!("{name}: no step runs it"));
            }
            for key in keys_of(command).into_keys() {
                let is_seen = self.seen.iter().any(|seen| is_alike(&seen.0) && seen.1 == key);
                match (is_seen, is_not_shown(name, key)) {
                    (false, false) => {
                        self.mismatches.insert(format!("{name}: {key} is never printed"))
                    }
                    (true, true) => {
                        self.mismatches.insert(format!("{name}: {key} is in NOT_SHOWN"))
                    }
                    _ => false,
                };
            }
        }
        assert!(self.mismatches.is_empty(), "the schema is wrong: {:#?}", self.mismatches);
    }
}

#[test_needs(fuse, cgroups, restic)]
fn the_schema_matches_the_output_of_every_command() {
    with_group(|fixture| {
        // More than fits into the pipe of `Fixture::lunfs`.
        let schema = fixture.command(&["schema", "--json"]).output().unwrap().stdout;
        let schema: Value = serde_json::from_slice(&schema).unwrap();
        let commands = schema["commands"].as_array().unwrap().clone();
        let (seen, mismatches) = Default::default();
        let mut comparison = Comparison { fixture, commands, seen, mismatches };
        run_all_commands(&mut comparison);
        comparison.run(&["demo"]);
        comparison.compare_report();
        comparison.finish();
    });
}

fn run_all_commands(all: &mut Comparison<'_>) {
    let fixture = all.fixture;
    all.run_with_code("status", 3);
    all.run(&[
        "schema",
        "format --force --slots 64 --label ds1 volume.img",
        "tune --timing calm volume.img",
        "resignature volume.img",
        "upgrade volume.img",
        "grow volume.img",
        "info volume.img",
        "inspect volume.img",
        "inspect volume.img superblock",
        "inspect volume.img slot 0",
        "inspect volume.img lock 2050",
        "inspect volume.img block 60000",
    ]);
    all.run_with_code("probe volume.img", 1);
    let a = fixture.mount("a");
    fs::create_dir(fixture.0.join("b")).unwrap();
    let _b = Detached(fixture, "b");
    all.run(&[
        "mount --host b volume.img b",
        "mount -o remount,nosuid b",
        "restart b",
        "info a",
        "hosts a",
        "hosts volume.img",
        "df",
        "check a",
        &format!("inspect volume.img journal {}", lunfs_harness::slot_of(fixture, "a")),
    ]);
    run_disk_commands(all);
    run_export_commands(all);
    run_monitoring_commands(all);
    run_ha_commands(all);
    run_transfer_commands(all);
    run_imports(all);
    run_pool_commands(all);
    run_backup_commands(all);
    all.run(&["fence b a"]);
    all.run_with_code("status --timeout 120", 2);
    all.run(&["unmount b"]);
    let inode = fs::metadata(a.point.join("d")).unwrap().ino() + 1;
    let user = File::open(&a.point).unwrap();
    all.run(&["unmount --force --deadline 0s a"]);
    drop((user, a));
    run_lossy_repair(all);
    run_on_damage(all, inode);
}

fn run_disk_commands(all: &mut Comparison<'_>) {
    let fixture = all.fixture;
    let write = || lunfs_harness::open(fixture, "a/d").write_all_at(&[1; 4096], 0).unwrap();
    all.run(&["disk create a/d --size 1M"]);
    write();
    all.run(&["snapshot create a/d@s"]);
    write();
    fs::write(all.fixture.0.join("a/plain"), [1; 512]).unwrap();
    all.run(&[
        "diff a/d@s",
        "disk map a/d@s",
        "disk info a/d",
        "disk list a",
        "ls",
        "disk list --space a",
        "ls --space",
        "disk resize a/d +1M",
        "disk share a/d --undo",
        "disk mark a --undo",
        "disk convert a/plain",
        "clone a/d@s a/c",
        "snapshot list a/d",
        "snapshot prune a --keep-last 1",
        "snapshot rollback a/d@s",
        "snapshot delete a/d@s",
        "snapshot create a/c@s a/plain@s",
        "disk delete a/c",
        "rm a/plain",
        "disk merge a/d",
        "disk merge --no-wait a/d",
        "disk create --no-wait a/n --size 1M",
        "disk provision a/d thick",
        "trim a",
        "trim --no-wait a",
        "disk provision --no-wait a/d thin",
        "disk create a/cluster --size 1M",
        "disk share --no-wait --anchor a/cluster",
        "job list",
    ]);
    let jobs = lunfs_harness::json(fixture, &["job", "list", "a"]);
    for job in jobs["jobs"].as_array().unwrap() {
        let id = job["id"].as_str().unwrap();
        all.run(&[&format!("job info {id}"), &format!("job wait {id}")]);
        all.run_with_code(&format!("job cancel {id}"), 1);
    }
}

fn run_monitoring_commands(all: &mut Comparison<'_>) {
    all.run(&["metrics"]);
    hooks::install("hook", 0o755, "");
    all.run(&["hooks", "hooks list", "hooks run", "hooks check", "hooks test"]);
    for line in ["metrics --listen 0", "ui --listen 0"] {
        let server = Server::start(all.fixture.command(&words(line)));
        all.compare_fields(&all.command(line), "", &server.printed);
    }
}

fn run_transfer_commands(all: &mut Comparison<'_>) {
    let fixture = all.fixture;
    lunfs_harness::run_ok(fixture, &words("format --size 256M second.img"));
    let _second = lunfs_harness::Mount::new(fixture, "second.img", "second");
    all.run(&["disk create a/t --size 1M", "disk copy a/t a/u", "disk move a/u second"]);
    crate::lines::ok(fixture, "lunfs disk create a/w --size 4M; yes | head -c 4M 1<>a/w");
    all.run(&["disk copy a/w a/v --instant --rate 1K", "disk info a/v", "disk list a", "ls a"]);
    all.run(&[&crate::lines::ok(fixture, "echo disk info a/.lunfs/sources/*")]);
    all.run(&["snapshot create a/v@s", "snapshot rollback a/v@s", "disk fill --no-wait a/v"]);
    all.run(&["disk fill --full-speed a/v"]);
    all.run(&["disk demote a/t", "disk info a/t", "disk list a", "ls a", "disk promote a/t"]);
    let received = crate::lines::ok(fixture, "lunfs send a/t | lunfs receive --json second/t");
    all.compare_fields(&all.command("receive"), "", &serde_json::from_str(&received).unwrap());
    all.run(&["send a/t --output first"]);
    all.run_job("send --no-wait a/t --output stream");
    all.run_job("receive --no-wait second/r < stream");
    all.run_job("disk copy --no-wait a/t a/x");
    all.run_job("disk move --no-wait a/x second");
}

fn run_pool_commands(all: &mut Comparison<'_>) {
    let _members = ["x", "y"].map(|it| {
        crate::lines::ok(all.fixture, &format!("lunfs format --size 256M {it}.img"));
        lunfs_harness::Mount::new(all.fixture, &format!("{it}.img"), it)
    });
    all.run(&["pool create p x", "disk create /@p/d --size 1M", "pool add p y", "pool list"]);
    all.run(&["pool locate /@p/d", "pool place /@p/e", "pool balance p"]);
    all.run_with_code("pool drain x y --dry-run", 1);
    crate::lines::ok(all.fixture, "echo >x/a.iso; lunfs export file x/a.iso");
    all.run(&["pool balance --no-wait p", "pool drain --no-wait x", "pool work"]);
    crate::lines::ok(all.fixture, "lunfs unexport /run/lunfs-disks$PWD/x/a.iso");
    all.run(&["pool remove x", "pool remove --force y"]);
}

fn run_imports(all: &mut Comparison<'_>) {
    Vm::create(&all.fixture.0.join("old/web"), vec![vec![1; 4096]]).snapshot(Delta::Se, |_| {});
    crate::lines::ok(all.fixture, "cd old; touch a.ova a.vmx; echo firmware=efi >>web/web.vmx");
    all.run(&["import old", "import --to a old --vm web"]);
    all.run_with_code("import --all --to a old --vmid 100 --storage ds --bridge br0,tag=2", 1);
    all.run(&["import --files old", "import --sha256 a.ova old"]);
    all.run(&["import --extract a.ova --output ova old"]);
    all.run_job("import --no-wait --to a old --vm web --name again");
    crate::lines::ok(all.fixture, "rm -r a/web a/again a/images");
}

fn run_vm_commands(all: &mut Comparison<'_>) {
    let fixture = all.fixture;
    let shell = |line: &str| crate::lines::ok(fixture, line);
    let far = shell(&format!(
        "mkdir -p bin near.libvirt a/far; cp '{}' bin; lunfs disk create a/guest --size 1M >&2
        echo \"<domain><name>v</name><devices><disk><source file='$PWD/a/guest'/></disk>
        <disk snapshot='no'><source file='$PWD/gone'/></disk></devices></domain>\" \
            >near.libvirt/v.xml; realpath a/far",
        crate::protection::sites::VIRSH
    ));
    all.run(&[&format!("replicate --domain v --to {far}"), "vm failover --list"]);
    shell("touch gone");
    all.run(&[&format!("vm switch v --to {far} --without-excluded")]);
    all.run(&[&format!("vm switch v --to {} --without-excluded", shell("realpath a"))]);
    all.run(&["vm failover v --from a/far"]);
    shell("rm -r a/far a/guest bin/virsh");
}

fn run_machine_commands(all: &mut Comparison<'_>) {
    let fixture = all.fixture;
    let shell = |line: &str| crate::lines::ok(fixture, line);
    shell(&format!("cp /etc/lunfs/backup.env kept.env\n{}", crate::vms::LIBVIRT));
    shell(
        "cp kept.env /etc/lunfs/backup.env
        for d in guest added; do lunfs disk create a/$d --size 1M; done
        touch a/iso; echo \"<domain><name>v</name><uuid>1</uuid><memory>1</memory><devices>
        <disk><source file='$PWD/a/guest'/></disk></devices></domain>\" >/etc/libvirt/qemu/v.xml",
    );
    all.run(&["vm snapshot create v one", "vm snapshot list v"]);
    shell(
        "sed -i \"s,</devices>,<disk device='cdrom'>\
            <source startupPolicy='optional' file='$PWD/a/iso'/></disk>&,\" \
            /etc/libvirt/qemu/v.xml",
    );
    all.run(&["vm add v --attachment file", "backup create --domain v --monitor 1d", "vm list"]);
    // Another machine has a definition of it too.
    let other = all.fixture.mount("m");
    shell(
        "unshare -m sh -ec 'umount a; mount --move m a; $0 publish-vms' $0; rm -r /run/lunfs-vms/*",
    );
    drop(other);
    all.run(&["status", "vm delete v --dry-run", "vm info v", "disk list", "ls"]);
    all.run(&["vm rename v u", "vm rename u v", "vm claim v"]);
    shell("sed -i s,a/iso,a/added,\\;s,cdrom,disk, /etc/libvirt/qemu/v.xml");
    all.run(&["vm snapshot rollback v one", "vm clone v w", "vm snapshot delete v one"]);
    shell(
        "sed -i \"s,</devices>,<disk><source file='$PWD/a/added'/><target dev='vdb'/></disk>&,\" \
        /etc/libvirt/qemu/v.xml",
    );
    all.run(&["backup exclude v --drive vdb", "vm list", "vm info v", "status", "vm restore v"]);
    all.run_job("vm restore --no-wait v");
    shell("ln -s /bin/true bin/guestfish");
    all.run(&["vm restore v --file /etc"]);
    all.run(&["vm delete v --yes", "vm delete w --yes"]);
    shell(&format!(
        "lunfs rm a/added; rm a/iso a/.lunfs/vms/*; rm /etc/libvirt/qemu.conf\n{}",
        crate::vms::setup::SYSTEMD
    ));
    all.run(&["setup c.img c --dry-run"]);
    shell("rm bin/*");
}

fn run_backup_commands(all: &mut Comparison<'_>) {
    let fixture = all.fixture;
    let shell = |line| crate::lines::ok(fixture, line);
    shell(
        "printf '%s\\n' RESTIC_REPOSITORY=$PWD/repo RESTIC_PASSWORD=x LUNFS_KEEP=--keep-last=1 \
         >/etc/lunfs/backup.env
         lunfs disk create a/b --size 4M; dd if=/dev/urandom bs=1M count=4 1<>a/b",
    );
    all.run(&["backup init", "backup create a/b --monitor 1d", "status", "expect list"]);
    all.run(&["expect add backup a/b --within 2d", "expect remove backup a/b"]);
    all.run(&[&format!("replicate a/b --to {}/far", shell("mkdir a/far; realpath a"))]);
    shell(
        "lunfs expect remove replication a/b; lunfs disk delete a/far/b; rmdir a/far
         lunfs snapshot prune a/b --prefix lunfs-replica- --keep-last 0",
    );
    run_vm_commands(all);
    run_machine_commands(all);
    all.run_job("scrub --no-wait a");
    let map = lunfs_harness::json(fixture, &["disk", "map", "a/b"]);
    overwrite_block(fixture, map["map"][0]["offset"].as_u64().unwrap() / 4096);
    all.run_with_code("scrub a", 1);
    all.run(&["backup mend a/b"]);
    all.run_job("backup create --no-wait a/b");
    all.run_job("backup restore --no-wait a/b --to a/restored");
    all.run(&["backup list", "backup verify", "backup prune -n", "backup mount a/b a/view"]);
    all.run_job("archive --no-wait a/restored --idle 0s");
    all.run(&["archive a/b --idle 1d"]);
    shell("rm $(ls -S $(find repo/data -type f) | head -n 1)");
    all.run_with_code("backup restore a/b --keep-going --to a/rest", 1);
    all.run_with_code("backup watch", 1);
}

fn run_ha_commands(all: &mut Comparison<'_>) {
    let _agent = crate::ha::Agent::start(all.fixture, "a");
    let added = "ha add --volume a w --stopped --json -- sleep 600";
    let added = serde_json::from_str(&lunfs_harness::run_ok(all.fixture, &words(added))).unwrap();
    all.compare_fields(&all.command("ha add"), "", &added);
    all.run(&["ha start --no-wait w --volume a", "ha start w --volume a", "locks a"]);
    all.run_with_code("ha status --volume a", 1);
    all.run_with_code("ha evacuate --dry-run a --volume a", 1);
    all.run(&[
        "ha balance --volume a",
        "ha rule add r w --on a --volume a",
        "ha rule list --volume a",
        "ha activate --volume a",
        "ha move-records --volume a --abort",
        "ha rule add s w --on a --volume a",
        "ha rule remove r --volume a",
        "ha stop --no-wait w --volume a",
        "ha stop w --volume a",
        "ha remove w --volume a",
    ]);
    // On a volume without workloads, the daemon keeps the last report of an agent that is killed.
    wait_until("the agent has reported the removal", || {
        !crate::lines::ok(all.fixture, "lunfs metrics").contains("lunfs_ha_workload_info{")
            && !lunfs_harness::problems(all.fixture, "a").iter().any(|code| code.starts_with("ha_"))
    });
}

fn run_export_commands(all: &mut Comparison<'_>) {
    all.run(&[
        "disk create a/e --size 1M",
        "disk serial a/e twin",
        "disk serial a/d twin",
        "export nbd a/e --socket e",
        "locks a a/e",
    ]);
    let used_elsewhere = lunfs_harness::open(all.fixture, "b/d");
    used_elsewhere.write_all_at(&[1; 4096], 0).unwrap();
    all.run(&[
        "export nbd a/d --socket d",
        "unexport d",
        "export file a/d --at d",
        "unexport d",
        "attach a/d --no-export",
        "detach a/d",
        "export vhost-user-blk a/d --socket d",
        "export list",
        "unexport a/d",
    ]);
    let line = format!("nbd {0}/a/d --socket {0}/d", all.fixture.0.display());
    fs::write(all.fixture.0.join("exports"), line).unwrap();
    all.run(&["export all --config .", "unexport d"]);
}

fn run_lossy_repair(all: &mut Comparison<'_>) {
    let _b = Detached(all.fixture, "b");
    all.run(&[
        "format --size 64M --slots 64 lossy.img",
        "mount lossy.img b",
        "disk create b/d --size 1M",
        "snapshot create b/d@s",
        "unmount b",
    ]);
    crate::repairs::lose_frozen_layers(all.fixture, "lossy.img");
    all.run_with_code("check --repair --undo-file u lossy.img", 1);
    all.run(&["check --undo u lossy.img"]);
}

/// `inode` is the block of a disk's inode.
fn run_on_damage(all: &mut Comparison<'_>, inode: u64) {
    let fixture = all.fixture;
    kill_with_damaged_journal(fixture, &mut fixture.mount("c"), "c");
    all.run_with_code("check --repair --give-up-journals volume.img", 1);
    overwrite_block(fixture, SUPERBLOCK_COPIES[1].0);
    all.run_with_code("check volume.img", 1);
    all.run(&["check --repair volume.img"]);
    all.run_with_code("check missing.img", 2);
    overwrite_block(fixture, inode);
    let _a = fixture.mount("a");
    all.run_with_code("disk list a", 1);
    all.run_with_code("ls a", 1);
    fixture.corrupt_heartbeat(40);
    all.run(&["hosts a", "hosts volume.img"]);
}
