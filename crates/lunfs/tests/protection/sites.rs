//! Two sites with a libvirt each, for the tests of pairs, recovery points and failovers.

use lunfs_harness::Mount;

use super::with_far_site;
use crate::backup::site::Site;

pub const VIRSH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/protection/virsh");

/// `disk PATH...` creates disks with data. `domain NAME DISK...` defines a running domain at the
/// site in `$SITE`, with the UEFI variables in `NAME.vars`. `far COMMAND` runs at the second site,
/// and `sync` replicates to it. `never COMMAND` fails if that succeeds.
const FUNCTIONS: &str = r#"
disk() {
    for d; do mkdir -p ${d%/*}; lunfs disk create $d --size 4M >/dev/null; put $d 0 9; done
}
domain() {
    dir=${SITE:-near}.libvirt name=$1; shift; mkdir -p $dir; touch $dir/$name.on
    [ -e $name.vars ] || echo new >$name.vars
    {   echo "<domain><name>$name</name><uuid>$(echo $name | cksum | cut -c-8)</uuid>"
        echo "<os><nvram>$PWD/$name.vars</nvram></os><devices><interface/>"
        for d; do echo "<disk><source file='$PWD/$d'/><target dev='$(basename $d)'/></disk>"; done
        echo "</devices></domain>"; } >$dir/$name.xml
}
never() { ! "$@"; }
far() { SITE=far "$@"; }
sync() { lunfs replicate --to far:$PWD/far "$@"; }"#;

/// The site `near` has the volume at `a`.
pub struct Sites<'s> {
    pub site: &'s Site,
    _far: Mount<'s>,
}

impl<'s> Sites<'s> {
    pub fn new(site: &'s Site) -> Sites<'s> {
        let far = with_far_site(site);
        site.ok(&format!("cp '{VIRSH}' bin; touch up-near up-third"));
        Sites { site, _far: far }
    }

    /// Formats and mounts a further volume.
    pub fn volume(&self, name: &'static str) -> Mount<'s> {
        self.ok(&format!("lunfs format --size 256M --slots 64 {name}.img"));
        Mount::new(&self.site.fixture, &format!("{name}.img"), name)
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.site.ok(&format!("{FUNCTIONS}\n{line}"))
    }

    #[track_caller]
    pub fn refused(&self, line: &str, why: &str) {
        self.site.refused(&format!("{FUNCTIONS}\n{line}"), why);
    }
}
