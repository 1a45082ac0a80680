//! `lunfs inspect`: dumps on-disk structures, using the production decoders.

use std::fmt::Debug;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use lunfs_api::record;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::{self, fields, outln};
use lunfs_format::{
    BlockNo, Doorbell, Group, Inode, JOURNAL_HEADERS, JOURNAL_RING, JournalHeader, Lock, NodeBlock,
    RecordHead, SECTOR, SUPERBLOCK_COPIES, SlotNo, Superblock, is_blank, kind, kind_of,
};

use crate::source::reader::Reader;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Image file or block device
    source: PathBuf,
    #[command(subcommand)]
    structure: Option<Structure>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum Structure {
    /// Both copies of the superblock
    Superblock,
    /// A slot of the heartbeat region: heartbeat and doorbells
    Slot {
        /// Number of the slot
        number: u32,
    },
    /// A block of any kind
    Block {
        /// Number of the block
        number: u64,
    },
    /// A lock and its protected block
    Lock {
        /// Block number of the lock
        number: u64,
    },
    /// The journal of a slot: headers and records
    Journal {
        /// Number of the slot
        slot: u32,
    },
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// In the order of the text output.
        pub structures: Vec<Row>,
    }

    /// A location on the volume.
    pub struct Row {
        /// Where it was read.
        pub title: String,
        /// The structure, if there is one.
        #[key(flatten)]
        pub decoded: Option<Decoded>,
        /// Why there is no structure; `type` and `fields` are then absent.
        #[key(optional)]
        pub note: Option<String>,
    }

    /// A structure.
    pub struct Decoded {
        /// Name of the structure.
        pub r#type: String,
        /// Its fields; they follow the on-disk format. Integers have up to 64 bits.
        pub fields: serde_json::Value,
    }
}

/// Prints the requested structure, by default the superblock.
pub fn run(options: &Options) -> Result<ExitCode> {
    let reader = Reader::open(&options.source)?;
    let mut dump = Dump { json: options.json.then(Vec::new) };
    match options.structure.as_ref().unwrap_or(&Structure::Superblock) {
        Structure::Superblock => superblocks(&reader, &mut dump)?,
        Structure::Slot { number } => slot(&reader, &mut dump, SlotNo(*number))?,
        Structure::Block { number } => block(&reader, &mut dump, BlockNo(*number))?,
        Structure::Lock { number } => lock(&reader, &mut dump, BlockNo(*number))?,
        Structure::Journal { slot } => journal(&reader, &mut dump, SlotNo(*slot))?,
    }
    if let Some(structures) = dump.json {
        out::json(Output { structures });
    }
    Ok(ExitCode::SUCCESS)
}

fn superblocks(reader: &Reader, dump: &mut Dump) -> Result<()> {
    for copy in SUPERBLOCK_COPIES {
        match reader.block(copy) {
            Ok(bytes) => dump.show(&format!("block {copy}"), Superblock::decode(&bytes, copy)),
            Err(e) => dump.note(&format!("block {copy}"), &format!("{e:#}")),
        }
    }
    Ok(())
}

fn slot(reader: &Reader, dump: &mut Dump, slot: SlotNo) -> Result<()> {
    let geometry = reader.geometry();
    if slot.0 >= geometry.slot_count {
        refuse!(Invalid, "the volume has {} slots, there is no slot {slot}", geometry.slot_count);
    }
    dump.show(&format!("slot {slot}, heartbeat"), reader.heartbeat(slot)?);
    let volume = reader.superblock().volume;
    for entry in 0..lunfs_format::DOORBELLS {
        let bytes = reader.bytes(geometry.doorbell_offset(slot, entry), SECTOR)?;
        let title = format!("slot {slot}, doorbell {entry}");
        dump.show(&title, Doorbell::decode(&bytes, volume, slot, entry));
    }
    Ok(())
}

fn block(reader: &Reader, dump: &mut Dump, at: BlockNo) -> Result<()> {
    let bytes = reader.block(at)?;
    let volume = reader.superblock().volume;
    let sector = bytes.get(..SECTOR).context("a block is longer than a sector")?;
    let title = format!("block {at}");
    if is_blank(&bytes) {
        dump.note(&title, "zeroes");
        return Ok(());
    }
    match kind_of(&bytes) {
        Some(kind::SUPERBLOCK) => dump.show(&title, Superblock::decode(&bytes, at)),
        Some(kind::LOCK) => dump.show(&title, Lock::decode(sector, volume, at)),
        Some(kind::GROUP) => dump.show(&title, Group::decode(&bytes, volume, at)),
        Some(kind::INODE) => dump.show(&title, Inode::decode(&bytes, volume, at)),
        Some(kind::NODE) => dump.show(&title, NodeBlock::decode(&bytes, volume, at)),
        Some(kind::JOURNAL_HEADER) => dump.show(&title, JournalHeader::decode(&bytes, volume, at)),
        Some(kind::JOURNAL_RECORD) => dump.show(&title, RecordHead::decode(&bytes, volume, at)),
        Some(other) => dump.note(&title, &format!("kind {other}; is it in the heartbeat region?")),
        None => dump.note(&title, "not metadata of lunfs (data of a file, or never written)"),
    }
    Ok(())
}

fn lock(reader: &Reader, dump: &mut Dump, at: BlockNo) -> Result<()> {
    block(reader, dump, at)?;
    block(reader, dump, at.plus(1))
}

fn journal(reader: &Reader, dump: &mut Dump, slot: SlotNo) -> Result<()> {
    let heartbeat =
        reader.heartbeat(slot)?.with_context(|| format!("the heartbeat of slot {slot}"))?;
    let Some(group) = heartbeat.journal else {
        if dump.json.is_none() {
            outln!("slot {slot} has no journal");
        }
        return Ok(());
    };
    let volume = reader.superblock().volume;
    for index in JOURNAL_HEADERS {
        let at = group.plus(index);
        dump.show(&format!("block {at}"), JournalHeader::decode(&reader.block(at)?, volume, at));
    }
    for index in 0..reader.geometry().ring_blocks() {
        let at = group.plus(JOURNAL_RING + index);
        if let Ok(head) = RecordHead::decode(&reader.block(at)?, volume, at) {
            dump.show(&format!("block {at}, ring block {index}"), Ok::<_, &str>(head));
        }
    }
    Ok(())
}

/// Prints structures as text, or collects them for `--json`.
struct Dump {
    json: Option<Vec<Row>>,
}

impl Dump {
    fn show<T: Debug + serde::Serialize, E: std::fmt::Display>(
        &mut self,
        title: &str,
        decoded: Result<T, E>,
    ) {
        let value = match decoded {
            Ok(value) => value,
            Err(why) => return self.note(title, &format!("refused: {why}")),
        };
        let debug = format!("{value:?}");
        match &mut self.json {
            Some(all) => {
                let r#type = debug.split([' ', '(']).next().unwrap_or_default().into();
                let decoded = Some(Decoded { r#type, fields: out::to_value(value) });
                all.push(Row { title: title.into(), decoded, note: None });
            }
            None => {
                format!("{title}: {}", fields(&debug)).lines().for_each(|line| outln!("{line}"));
            }
        }
    }

    fn note(&mut self, title: &str, note: &str) {
        match &mut self.json {
            Some(all) => {
                all.push(Row { title: title.into(), decoded: None, note: Some(note.into()) });
            }
            None => outln!("{title}: {note}"),
        }
    }
}
