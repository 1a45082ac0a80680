//! `lunfs import --files`, `--extract` and `--sha256`: the single files of the sources.

use std::path::Path;

use anyhow::Result;
use lunfs_api::record;
use lunfs_client::terminal::out::{self, errln, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_image::blob::Blob;
use lunfs_image::sources::Sources;
use lunfs_import::files;
use lunfs_mover::job::Pace;

record! {
    /// The output of `--files --json`.
    pub struct Files {
        /// All but the readable directories.
        pub files: Vec<Listed>,
    }
}

record! {
    /// A file of a source.
    pub struct Listed {
        /// Its path; on VMFS, the one that ESXi has.
        pub path: String,
        /// Its length; null if it cannot be read.
        #[unit(bytes)]
        pub size: Option<u64>,
        /// The part of it outside holes and unzeroed blocks.
        #[unit(bytes)]
        pub data: Option<u64>,
        /// Why it cannot be read; null if it can.
        pub obstacle: Option<String>,
    }
}

record! {
    /// The output of `--sha256 --json`.
    pub struct Sum {
        /// The path of the file.
        pub path: String,
        /// Its checksum, in hexadecimal.
        pub sha256: String,
    }
}

impl Listed {
    fn of(path: String, file: Result<&dyn Blob, &anyhow::Error>) -> Listed {
        let size = file.ok().map(Blob::size);
        let obstacle = file.err().map(|why| format!("{why:#}"));
        Listed { path, size, data: file.ok().map(Blob::stored).min(size), obstacle }
    }
}

/// Prints all files, and checks their maps.
pub fn list(sources: &Sources, json: bool) -> Result<()> {
    out::is_only_result();
    let mut files = Vec::new();
    sources.each_file(&mut |path, file| files.push(Listed::of(path, file.as_deref())))?;
    if json {
        out::json(Files { files });
        return Ok(());
    }
    let mut table = Table::new(&[">size", ">data", "file"]);
    for Listed { path, size, data, .. } in &files {
        table.add(&[&or_dash(size.map(Size)), &or_dash(data.map(Size)), path]);
    }
    table.print();
    files.iter().filter_map(|file| file.obstacle.as_ref()).for_each(|why| errln!("{why}"));
    Ok(())
}

/// Prints a line of `sha256sum`.
pub fn sha256(file: &dyn Blob, pace: &Pace, json: bool) -> Result<()> {
    out::is_only_result();
    let (path, sha256) = (file.shown().into(), files::sha256(file, pace)?);
    if json {
        out::json(Sum { path, sha256 });
    } else {
        outln!("{sha256}  {path}");
    }
    Ok(())
}

/// Copies a file to a new one, with its holes.
pub fn extract(file: &dyn Blob, to: &Path, pace: &Pace, json: bool) -> Result<()> {
    let shown = files::extract(file, to, pace)?;
    match json {
        true => out::json(Listed::of(shown, Ok(file))),
        false => outln!("{shown} is a copy of {}", file.shown()),
    }
    Ok(())
}
