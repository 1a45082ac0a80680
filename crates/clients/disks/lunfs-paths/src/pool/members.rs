//! A pool and its members as this machine sees them, and why a name may lead to no file.

use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;

use crate::pool::{record, tree};

/// A pool as this machine sees it now.
#[derive(Clone, Debug)]
pub struct Pool {
    /// Its newest record.
    pub record: record::Record,
    /// Its members, in the order of the record.
    pub members: Vec<Member>,
    /// Two groups of members have removed each other by force. No name is resolved then.
    pub is_split: bool,
}

/// A volume of a pool.
#[derive(Clone, Debug)]
pub struct Member {
    /// Its identity.
    pub volume: String,
    /// Its mount point on all machines.
    pub point: PathBuf,
    /// It gets no new files, and its own move away.
    pub is_draining: bool,
    /// Its mount, or why it cannot be used, as in "is not mounted".
    pub reached: Result<Mount, String>,
}

/// Why a name leads to no file. Callers find it with `downcast_ref`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unresolved {
    /// All members have answered, and none has it.
    Missing(String),
    /// A member that may have it is down.
    Unreachable(String),
    /// It stands for two files.
    Duplicate(String),
}

impl std::fmt::Display for Unresolved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Missing(why) | Self::Unreachable(why) | Self::Duplicate(why)) = self;
        f.write_str(why)
    }
}

impl std::error::Error for Unresolved {}

/// Whether an error says that no member has a name.
pub fn is_missing(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Unresolved::Missing(_)))
}

/// The pool and the name in `/@POOL/NAME`.
pub fn spelled(path: &Path) -> Option<(&str, &Path)> {
    let mut parts = path.strip_prefix("/").ok()?.components();
    let Component::Normal(first) = parts.next()? else { return None };
    Some((first.to_str()?.strip_prefix('@')?, parts.as_path()))
}

impl Member {
    /// Its mount.
    pub fn mount(&self) -> Result<&Mount> {
        self.reached.as_ref().map_err(|why| {
            Unresolved::Unreachable(format!("the member {} {why}", encode(&self.point))).into()
        })
    }
}

impl Pool {
    /// The spelling of a name: `/@POOL/NAME`.
    pub fn path(&self, name: &Path) -> PathBuf {
        Path::new(&format!("/@{}", self.record.name)).join(name)
    }

    /// The member with this identity.
    pub fn member(&self, volume: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.volume == volume)
    }

    /// Fails unless this machine reaches all members. Only then is the record the newest one, and
    /// a name that none of them has is free.
    pub fn ensure_complete(&self) -> Result<()> {
        self.ensure_united()?;
        let Some(why) = self.members.iter().find_map(|member| member.mount().err()) else {
            return Ok(());
        };
        Err(Unresolved::Unreachable(format!(
            "this needs all members of the pool {}, and {why}; if it is lost, use `lunfs pool \
             remove --force`",
            self.record.name
        ))
        .into())
    }

    /// The path of a name on each member other than that at `point` that has its directory.
    pub fn twins(&self, point: &Path, name: &Path) -> Result<Vec<PathBuf>> {
        let Some(dir) = name.parent() else { return self.ensure_complete().map(|()| Vec::new()) };
        let others = self.members_with(dir)?.into_iter().filter(|member| member.point != point);
        Ok(others.map(|member| member.point.join(name)).collect())
    }

    /// The members that have a directory. Fails unless all can tell.
    pub fn members_with(&self, dir: &Path) -> Result<Vec<&Member>> {
        self.ensure_complete()?;
        let mut found = Vec::new();
        for member in &self.members {
            if tree::is_directory(&member.point.join(dir))? {
                found.push(member);
            }
        }
        Ok(found)
    }

    pub(crate) fn ensure_united(&self) -> Result<()> {
        if self.is_split {
            return Err(Unresolved::Duplicate(format!(
                "members of the pool {} have removed each other by force: give up one side with \
                 `lunfs pool remove --force`",
                self.record.name
            ))
            .into());
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use lunfs_harness::Scratch;

    use super::*;

    /// A member that is an ordinary directory, without a daemon.
    pub fn member_at(point: PathBuf) -> Member {
        fs::create_dir_all(&point).unwrap();
        let mount = Mount { point: point.clone(), ..lunfs_sys::mounts().unwrap().remove(0) };
        Member { volume: encode(&point), point, is_draining: false, reached: Ok(mount) }
    }

    pub fn pool_of(members: Vec<Member>) -> Pool {
        Pool { record: record::Record::default(), members, is_split: false }
    }

    /// A disk was deleted although an image in that directory needed it.
    #[test]
    fn a_directory_that_cannot_be_accessed_is_not_skipped() {
        let scratch = Scratch::dir("twins");
        let [a, b, c] = ["a", "b", "c"].map(|name| scratch.path().join(name));
        let pool = pool_of([&a, &b, &c].map(|point| member_at(point.clone())).into());
        [&a, &b].iter().for_each(|point| fs::create_dir(point.join("vm")).unwrap());
        assert_eq!(pool.twins(&a, Path::new("vm/d")).unwrap(), [b.join("vm/d")]);
        symlink("vm", c.join("vm")).unwrap();
        assert!(pool.twins(&a, Path::new("vm/d")).is_err());
    }
}
