//! Tells the start of a migration's destination from any other.
//!
//! libvirt calls the hook with `migrate` and then with `prepare` there, and with `prepare` alone at
//! a start. It calls nothing if a migration fails between the two. So `migrate` puts a new token
//! into the domain that arrives, and into a note in `/run`. Only that domain shows the noted token
//! to `prepare`, however late. The token of an earlier migration has no note.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::disk::unique;
use lunfs_client::failure::if_found;
use lunfs_client::local_files::read;
use lunfs_mover::plan::digest;
use roxmltree::Node;

use super::xml::{Xml, child};

const NOTES: &str = "/run/lunfs/incoming";
const NAMESPACE: &str = "urn:lunfs:migration";

fn path_of(name: &str) -> PathBuf {
    Path::new(NOTES).join(digest(name))
}

fn token_in<'x>(xml: &'x Xml<'_>) -> Option<Node<'x, 'x>> {
    child(xml.domain(), "metadata")?.children().find(|part| part.has_tag_name((NAMESPACE, "token")))
}

fn with_token(xml: &Xml<'_>, token: &str) -> Result<String> {
    let element = format!("<lunfs:token xmlns:lunfs='{NAMESPACE}'>{token}</lunfs:token>");
    let metadata = child(xml.domain(), "metadata");
    let first = metadata.and_then(|metadata| metadata.first_element_child());
    let edit = match (token_in(xml), first, metadata) {
        (Some(old), ..) => (old.range(), element),
        (None, Some(first), _) => (first.range().start..first.range().start, element),
        (None, None, Some(empty)) => (empty.range(), format!("<metadata>{element}</metadata>")),
        (None, None, None) => {
            let at = xml.domain().first_child().context("the domain is empty")?.range().start;
            (at..at, format!("<metadata>{element}</metadata>"))
        }
    };
    Ok(xml.edited(vec![edit]))
}

/// Notes that a domain is about to migrate to this machine. Returns the XML that it is to have.
pub fn mark(name: &str, xml: &str) -> Result<String> {
    let token = unique(&unique(""));
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(NOTES);
    created.and_then(|()| fs::write(path_of(name), &token)).context("cannot write to /run")?;
    with_token(&Xml::parse(xml)?, &token)
}

/// Whether a domain that is about to start is the one that [`mark`] has returned. Ends the note.
pub fn take(name: &str, xml: &str) -> Result<bool> {
    let Some(noted) = read(path_of(name))? else { return Ok(false) };
    if_found(fs::remove_file(path_of(name))).context("cannot write to /run")?;
    Ok(token_in(&Xml::parse(xml)?).and_then(|token| token.text()) == Some(&noted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_has_only_its_newest_token_and_keeps_other_metadata() {
        for metadata in ["", "<metadata/>", "<metadata> <a:os xmlns:a='a'>kept</a:os></metadata>"] {
            let mut text = format!("<domain><name>vm</name>{metadata}</domain>");
            for token in ["first", "second"] {
                text = with_token(&Xml::parse(&text).unwrap(), token).unwrap();
                assert_eq!(token_in(&Xml::parse(&text).unwrap()).unwrap().text(), Some(token));
            }
            assert!(!text.contains("first") && text.matches("<metadata").count() == 1, "{text}");
            assert_eq!(text.contains("kept"), metadata.contains("kept"));
        }
    }
}
