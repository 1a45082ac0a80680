//! The definition of a domain whose files were restored or replicated to other paths.

use lunfs_sys::FILE_EXPORTS;
use lunfs_terminal::out::errln;

use super::vhost;
use super::xml::{Layer, Place, TpmState, Xml, child};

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
        if let Some(path) = &new.variables {
            point(&|layer| layer.node.has_tag_name("nvram"), path);
        }
        let is_local = matches!(self.tpm_state(), Some(TpmState::Local(_)));
        if let Some(path) = new.tpm.as_ref().filter(|_| !is_local) {
            point(&|layer| layer.node.has_tag_name("backend"), path);
        }
        // With it, a restored copy of a node would write beside the cluster that still runs.
        let is_restored = |layer: &Layer<'_>| new.disks.iter().any(|disk| disk.replaces(layer));
        for layer in self.layers().filter(|layer| layer.is_disk() && !is_restored(layer)) {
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
