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
    site.ok("lunfs backup create a/d 2>&1 | grep 'is on its volume'");
    assert_eq!(site.ok("find repo/ ! -perm -g+r"), "");
    site.refused("lunfs archive a --idle 0s", "on the volume itself");
    let said = site.ok("rm repo; lunfs backup init >&2; lunfs archive a/p --idle 0s");
    assert!(said.lines().all(|line| line.ends_with("part of a repository")) && !said.is_empty());
}
