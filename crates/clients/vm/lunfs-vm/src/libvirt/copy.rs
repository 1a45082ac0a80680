//! The definition of a domain whose files were restored or replicated to other paths.

use lunfs_client::terminal::out::errln;
use lunfs_sys::FILE_EXPORTS;
use roxmltree::Node;

use super::vhost;
use super::xml::{Edit, Layer, Place, TpmState, Xml, child, escape};

/// A disk as the old definition names it, and its new path.
pub struct NewDisk<'a> {
    /// Its old path, if it was named by that.
    pub named: Option<&'a str>,
    /// Its old pool and volume, if it was named by those.
    pub stored_as: Option<&'a (String, String)>,
    /// Its new path.
    pub path: String,
}

/// The new paths of a domain's files.
pub struct NewFiles<'a> {
    /// Its disks.
    pub disks: Vec<NewDisk<'a>>,
    /// Its UEFI variables, if they were kept.
    pub variables: Option<String>,
    /// The file or the directory of its TPM, if that was kept.
    pub tpm: Option<String>,
    /// It keeps the shareable disks that are not among these.
    pub keeps_shared: bool,
}

/// The files in which a domain is to keep its state. `None`: that stays where it is.
#[derive(Default)]
pub struct StatePaths {
    /// Its UEFI variables.
    pub variables: Option<String>,
    /// Its TPM.
    pub tpm: Option<String>,
}

/// The text of an element with this attribute and this content in addition, and without a source.
fn with_content(node: Node<'_, '_>, attribute: Option<(&str, &str)>, content: &str) -> Edit {
    let text = node.document().input_text();
    let kept = node.attributes().filter(|own| attribute.is_none_or(|(name, _)| own.name() != name));
    let mut attributes = String::from_iter(kept.map(|own| format!(" {}", &text[own.range()])));
    attributes.extend(attribute.map(|(name, value)| format!(" {name}='{value}'")));
    let parts = node.children().filter(|part| part.is_element() && !part.has_tag_name("source"));
    let parts = String::from_iter(parts.map(|part| &text[part.range()]));
    let name = node.tag_name().name();
    (node.range(), format!("<{name}{attributes}>{content}{parts}</{name}>"))
}

impl NewDisk<'_> {
    fn replaces(&self, layer: &Layer<'_>) -> bool {
        match layer.place {
            Place::File(_) | Place::Vhost(_) => layer.file() == self.named,
            place => {
                self.stored_as.is_some_and(|(pool, volume)| place == Place::Volume(pool, volume))
            }
        }
    }
}

impl Xml<'_> {
    /// Its text with its state in these files, as far as it has such state.
    pub fn with_state(&self, StatePaths { variables, tpm }: &StatePaths) -> String {
        let mut edits = Vec::new();
        if let Some((backend, path)) = self.tpm().zip(tpm.as_ref()) {
            let source = format!("<source type='file' path='{}'/>", escape(path));
            // Otherwise undefining the domain on any machine would delete the state.
            edits.push(with_content(backend, Some(("persistent_state", "yes")), &source));
        }
        edits.extend(variables.iter().flat_map(|path| self.set_variables(path)));
        self.edited(edits)
    }

    fn set_variables(&self, path: &str) -> Vec<Edit> {
        if let Some(old) = self.varstore() {
            return vec![(old.range_value(), escape(path))];
        }
        let Some(os) = child(self.domain(), "os") else { return Vec::new() };
        match child(os, "nvram").map(|nvram| Layer::of(nvram).ok_or(nvram)) {
            Some(Ok(layer)) => layer.set_path(path),
            Some(Err(empty)) => vec![with_content(empty, None, &escape(path))],
            None if self.has_variables() => {
                vec![with_content(os, None, &format!("<nvram>{}</nvram>", escape(path)))]
            }
            None => Vec::new(),
        }
    }

    /// Its text with the new paths. A file that had an export keeps one.
    pub fn of_copy(&self, new: &NewFiles<'_>) -> String {
        let mut edits = Vec::new();
        let mut point = |is_wanted: &dyn Fn(&Layer<'_>) -> bool, path: &str| {
            if !self.layers().any(|layer| is_wanted(&layer)) {
                errln!("the definition does not name {path}: add it, or export it at its socket");
            }
            for layer in self.layers().filter(is_wanted) {
                if layer.vhost_disk().is_some() {
                    edits.extend(vhost::to_socket_of(&layer, path).unwrap_or_else(|why| {
                        errln!("{path} gets a file export, without its serial: {why:#}");
                        vhost::to_file(&layer, path, None)
                    }));
                    continue;
                }
                let export = if layer.path() == layer.file() { "" } else { FILE_EXPORTS };
                edits.extend(layer.set_path(&format!("{export}{path}")));
            }
        };
        for disk in &new.disks {
            point(&|layer| disk.replaces(layer), &disk.path);
        }
        if let (Some(path), None) = (&new.variables, self.varstore()) {
            point(&|layer| layer.node.has_tag_name("nvram"), path);
        }
        let is_local = matches!(self.tpm_state(), Some(TpmState::Local(_)));
        if let Some(path) = new.tpm.as_ref().filter(|_| !is_local) {
            point(&|layer| layer.node.has_tag_name("backend"), path);
        }
        if let (Some(path), Some(_)) = (&new.variables, self.varstore()) {
            edits.extend(self.set_variables(path));
        }
        // With it, a restored copy of a node would write beside the cluster that still runs.
        let is_restored = |layer: &Layer<'_>| new.disks.iter().any(|disk| disk.replaces(layer));
        let others = self.layers().filter(|layer| layer.is_disk() && !is_restored(layer));
        for layer in others.filter(|_| !new.keeps_shared) {
            if child(layer.node, "shareable").is_some() && child(layer.node, "readonly").is_none() {
                errln!(
                    "the definition lacks the shared disk {}, which the backup has left out: \
                     attach it again if this VM replaces its original",
                    layer.file().or(layer.target()).unwrap_or_default()
                );
                edits.push((layer.node.range(), String::new()));
            }
        }
        self.edited(edits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::Attachment;

    #[test]
    fn state_gets_its_files_however_the_domain_has_named_it() {
        let paths = StatePaths { variables: Some("/m/a&b".into()), tpm: Some("/m/tpm".into()) };
        for (nvram, source) in [
            ("", ""),
            ("<nvram template='/t'/>", "<source type='dir' path='/old'/>"),
            ("<loader type='rom'/><varstore path='/old'/>", ""),
            ("<nvram>/old</nvram>", "<source type='file' path='/old'/>"),
            ("<nvram type='file'><source file='/old'/></nvram>", ""),
        ] {
            let old = format!(
                "<domain><os firmware='efi'><type>hvm</type>{nvram}</os><devices><tpm>\
                 <backend type='emulator' persistent_state='no'>{source}<encryption/></backend>\
                 </tpm></devices></domain>"
            );
            let new = Xml::parse(&old).unwrap().with_state(&paths);
            let files = Xml::parse(&new).unwrap().files().into_iter().map(|file| file.attachment);
            let wanted = ["/m/a&b", "/m/tpm"].map(|path| Attachment::Direct(path.into()));
            assert_eq!(Vec::from_iter(files), wanted, "{new}");
            let kept = ["<type>hvm", "<encryption/>", "persistent_state='yes'"];
            assert!(kept.iter().all(|part| new.contains(part)), "{new}");
        }
        let bios = "<domain><os/></domain>";
        assert_eq!(Xml::parse(bios).unwrap().with_state(&paths), bios);
    }
}
