//! Keeps registrations and the reservation through a power loss, in `IMAGE.reservations`.
//!
//! The file exists only while APTPL is active. Every change is atomic, and durable on return.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::Reservations;

pub struct StateFile {
    path: PathBuf,
}

impl StateFile {
    /// The file of the array or its first gateway, and that of the second gateway.
    pub fn pair_beside(image: &Path) -> [Self; 2] {
        ["reservations", "reservations2"]
            .map(|name| Self { path: image.with_added_extension(name) })
    }

    pub fn load(&self) -> io::Result<Reservations> {
        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Reservations::default());
            }
            result => result?,
        };
        serde_json::from_slice(&bytes).ok().filter(is_consistent).ok_or_else(|| {
            let path = self.path.display();
            let problem = format!("{path} is damaged; remove it to start without reservations");
            io::Error::new(io::ErrorKind::InvalidData, problem)
        })
    }

    pub fn save(&self, reservations: &Reservations) -> io::Result<()> {
        if !reservations.aptpl {
            return self.remove();
        }
        let temporary = self.path.with_added_extension("new");
        let mut file = File::create(&temporary)?;
        file.write_all(&serde_json::to_vec(reservations)?)?;
        // A crash after the rename must not find the new name without its contents.
        file.sync_all()?;
        fs::rename(&temporary, &self.path)?;
        self.sync_directory()
    }

    pub fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.and_then(|()| self.sync_directory()),
        }
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(self.path.with_file_name("."))?.sync_all()
    }
}

fn is_consistent(state: &Reservations) -> bool {
    let has_holder = state.registrations.iter().any(|entry| state.is_holder(&entry.nexus));
    state.reservation.is_none() || has_holder
}
