//! Passwords, places and permissions, as restic understands them.

use lunfs_needs::test_needs;

use super::site::Site;

#[test_needs(fuse, restic)]
fn each_form_of_a_password_opens_the_repository_also_as_0_4_0_has_read_it() {
    let site = Site::new("passwords");
    site.ok(r"RESTIC_PASSWORD='a #b' lunfs backup init; printf '\357\273\277a #b\r\n' >file");
    for line in ["='a #b' # c", "=a #b", "_FILE=file", r"_COMMAND='sed s/^[^a]*// file'"] {
        let file = format!("echo \"export RESTIC_PASSWORD{line}\" >/etc/lunfs/backup.env");
        site.ok(&format!("{file}; unset RESTIC_PASSWORD; lunfs backup list"));
    }
}

#[test_needs(fuse, restic)]
fn a_repository_stays_open_to_its_group_and_is_never_archived() {
    let site = Site::new("places");
    site.ok(
        "mkdir a/p; lunfs disk mark a/p; lunfs backup init -r local:a/p/x/y; ln -s a/p/x/y repo",
    );
    site.ok("chmod -R g+rwX repo/; lunfs disk create a/d --size 1M; configure");
    site.refused("lunfs backup create a/d", "is on its volume");
    site.ok("lunfs backup list");
    assert_eq!(site.ok("find repo/ ! -perm -g+r"), "");
    site.refused("lunfs archive a --idle 0s", "on the volume itself");
    let said = site.ok("rm repo; lunfs backup init >&2; lunfs archive a/p --idle 0s");
    assert!(said.lines().all(|line| line.ends_with("part of a repository")) && !said.is_empty());
}

#[test_needs(fuse)]
fn a_repository_is_saved_only_where_it_outlives_its_disks_and_that_can_be_repeated() {
    let site = Site::new("saved");
    site.ok(
        "mkdir upper work nas; mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work e /etc
        echo \"nas:/x $PWD/nas nfs nofail\" >/etc/fstab; lunfs disk create a/d --size 1M",
    );
    let init = |to| format!("unset RESTIC_PASSWORD; lunfs backup init --save --repo $PWD/{to}");
    site.refused(&init("a/repo"), "on a volume with disks");
    site.refused(&init("nas/repo"), "is not mounted");
    site.ok("[ ! -e /etc/lunfs/backup.env ]; [ ! -e a/repo ]; rmdir nas");
    site.ok(&format!(
        "{0}; cp /etc/lunfs/backup.env kept; {0}; cmp /etc/lunfs/backup.env kept",
        init("repo")
    ));
    site.refused(&init("other"), "another repository");
    site.refused(&format!("rm /etc/lunfs/backup.env; {}", init("repo")), "has a repository");
    site.refused(
        "cp kept /etc/lunfs/backup.env; mv repo nas; unset RESTIC_PASSWORD
        lunfs backup create a/d --repo $PWD/nas",
        "is not mounted",
    );
}

/// systemd made arguments of a comment, and the job died before it had noted anything.
#[test_needs(fuse)]
fn the_timers_read_their_settings_as_people_save_them_and_status_shows_what_they_cannot() {
    let site = Site::new("timers");
    site.ok("init; lunfs disk create a/d --size 1M; mkdir a/far");
    for line in [r#"LUNFS_BACKUP="%s --full"  # all"#, r"export LUNFS_BACKUP=%s \\\n --full\r"] {
        let add = format!("configure; printf '{line}\\n' $PWD/a/d >>/etc/lunfs/backup.env");
        site.ok(&format!("{add}; lunfs run-timer backup | grep 'a/d: backup'"));
    }
    let write = r"printf '\357\273\277export LUNFS_REPLICATE=%s # x\n'";
    let run =
        |words| format!("{write} \"{words}\" >/etc/lunfs/replicate.env; lunfs run-timer replicate");
    let is_shown =
        || lunfs_harness::problems(&site.fixture, "a").contains(&"settings_invalid".into());
    site.refused(&run("a/d --too a/far"), "--too");
    assert!(is_shown());
    site.ok(&run("a/d --to $PWD/a/far"));
    assert!(!is_shown());
}
