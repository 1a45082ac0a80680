//! Walks the map of a file: addresses in its inode, below none, one or two levels of pointer
//! blocks. A zero at any level is a hole.

use std::collections::HashMap;

use anyhow::{Result, bail};
use zerocopy::little_endian::{U32, U64};

use crate::inode::{ATTRIBUTES_LEN, Counts, Inode, Kind};
use crate::layout::{Address, InodeLocation, Item, LARGE, Layout, Pool, SUPERBLOCK};
use crate::lvm::Logical;
use crate::raw::{Cluster5, Cluster6, PoolHeader, decode};
use crate::{Run, refusal, require};

/// Values of [`Inode::addressing`] besides the kinds of addresses.
const TWO_LEVELS: u64 = 0x10d0;
const RESIDENT: u64 = 0x10d1;
const SIZE_MAX: u64 = 1 << 47;
/// Tells the offset of an item from the number of a block, in [`Claims`].
const ITEM: u64 = 1 << 62;
/// How often the opening of a pool is put off, since its pointer blocks may be in any other pool.
const DEFERRALS_MAX: usize = 2;

/// A set of blocks and items, as words of a bitmap.
#[derive(Default)]
pub struct Claims(HashMap<u64, u64>);

impl Claims {
    fn insert(&mut self, key: u64) -> bool {
        let (word, bit) = (self.0.entry(key / 64).or_default(), 1 << (key % 64));
        std::mem::replace(word, *word | bit) & bit == 0
    }

    /// Adds another set, and notes what both have in `twice`.
    pub fn add(&mut self, Claims(other): &Claims, Claims(twice): &mut Claims) {
        for (index, new) in other {
            let word = self.0.entry(*index).or_default();
            if *word & new != 0 {
                *twice.entry(*index).or_default() |= *word & new;
            }
            *word |= new;
        }
    }

    pub fn intersects(&self, Claims(other): &Claims) -> bool {
        self.0.iter().any(|(index, word)| other.get(index).is_some_and(|bits| bits & word != 0))
    }
}

/// Where the written bytes of a file are in the volume, in order.
#[derive(Default)]
pub struct Map {
    pub(crate) runs: Vec<Run>,
}

impl Map {
    pub(crate) fn from(&self, at: u64) -> &[Run] {
        &self.runs[self.runs.partition_point(|run| run.end() <= at)..]
    }

    pub fn read(&self, volume: &Logical, at: u64, bytes: &mut [u8]) -> Result<()> {
        let (end, mut done) = (at + bytes.len() as u64, 0);
        for run in self.from(at).iter().take_while(|run| run.at < end) {
            let [from, to] =
                [run.at.max(at), run.end().min(end)].map(|offset| (offset - at) as usize);
            bytes[done..from].fill(0);
            volume.read(run.from + at.saturating_sub(run.at), &mut bytes[from..to])?;
            done = to;
        }
        bytes[done..].fill(0);
        Ok(())
    }

    /// The place of a range that must be written, and in one piece.
    fn locate(&self, at: u64, len: u64) -> Result<u64> {
        let run = self.from(at).first().filter(|run| run.at <= at && at + len <= run.end());
        run.map(|run| run.from + (at - run.at))
            .ok_or_else(|| refusal("an address is outside its system file"))
    }
}

/// The file of a pool: groups, each with the headers of its clusters and then their items.
struct PoolFile {
    map: Map,
    per_cluster: u64,
    per_group: u64,
    first_group: u64,
    item: u64,
    group: u64,
}

/// A volume with its pools.
pub struct Space {
    pub logical: Logical,
    pub layout: Layout,
    pools: [Option<PoolFile>; 4],
}

impl Space {
    pub fn open(logical: Logical) -> Result<Space> {
        let layout = Layout::of(&decode(&logical.bytes(SUPERBLOCK, 512)?)?)?;
        let mut space = Space { logical, layout, pools: Default::default() };
        let mut pending = Vec::from(Pool::ALL);
        for _ in 0..DEFERRALS_MAX {
            pending.retain(|pool| space.open_pool(*pool).is_err());
        }
        // The last attempt reports why a pool cannot be opened.
        pending.into_iter().try_for_each(|pool| space.open_pool(pool))?;
        if space.layout.is_6 {
            space.check_small_blocks()?;
        }
        Ok(space)
    }

    /// The addresses of VMFS-6 are decoded for one size of the clusters of small blocks.
    fn check_small_blocks(&self) -> Result<()> {
        let (blocks, _) = self.map(&self.inode(self.layout.early_inode(1))?)?;
        let large = self.pool_header(&blocks, 0)?;
        let small = self.pool_header(&blocks, large.nested_header.get().into())?;
        let count = u64::from(small.items_per_cluster.get());
        require!(count == LARGE, "it has unknown clusters of {count} blocks");
        Ok(())
    }

    fn pool_header(&self, file: &Map, at: u64) -> Result<PoolHeader> {
        let len = size_of::<PoolHeader>() as u64;
        decode(&self.logical.bytes(file.locate(at, len)?, len)?)
    }

    /// Opens the file of a pool, if the volume has it.
    fn open_pool(&mut self, pool: Pool) -> Result<()> {
        const NESTED: u32 = 2;
        let Some(location) = self.layout.inode_of(pool) else { return Ok(()) };
        let (map, _) = self.map(&self.inode(location)?)?;
        let header = self.pool_header(&map, 0)?;
        let file = PoolFile {
            map,
            per_cluster: header.items_per_cluster.get().into(),
            per_group: header.clusters_per_group.get().into(),
            first_group: header.first_group.get().into(),
            item: header.item_size.get().into(),
            group: header.group_size.get().into(),
        };
        let is_plain =
            !self.layout.is_6 || header.signature == *b"dmfr" && header.flags.get() & NESTED == 0;
        let fits = file.per_cluster <= 1024
            && (1..=1024).contains(&file.per_group)
            && file.item.is_power_of_two()
            && (2048..=self.layout.block).contains(&file.item)
            && file.group == file.per_group * (2 * self.layout.lock + file.per_cluster * file.item);
        require!(is_plain && fits, "the system file {:#x} has an unknown header", location.address);
        self.pools[pool as usize] = Some(file);
        Ok(())
    }

    pub fn inode(&self, location: InodeLocation) -> Result<Inode> {
        Inode::read(&self.logical, &self.layout, location)
    }

    /// The offset of an item of `len` bytes. Its cluster must count it as used, which also tests
    /// our reading of its address.
    pub fn locate(&self, Item { pool, cluster, index }: Item, len: u64) -> Result<u64> {
        let file = self.pools[pool as usize]
            .as_ref()
            .filter(|file| file.item == len && index < file.per_cluster);
        let file = file.ok_or_else(|| refusal("an address does not fit its system file"))?;
        let (lock, within) = (self.layout.lock, cluster % file.per_group);
        let group =
            (cluster / file.per_group).saturating_mul(file.group).min(SIZE_MAX) + file.first_group;
        let header =
            self.logical.bytes(file.map.locate(group + (2 * within + 1) * lock, 512)?, 512)?;
        let (number, free) = if self.layout.is_6 {
            let Cluster6 { number, free, .. } = decode(&header)?;
            (number, free)
        } else {
            let Cluster5 { number, free, .. } = decode(&header)?;
            (number, free)
        };
        let is_used = free[index as usize / 8] >> (index % 8) & 1 == 0;
        require!(
            is_used && u64::from(number.get()) == cluster,
            "it uses item {index} of cluster {cluster}, which is free"
        );
        file.map.locate(
            group + file.per_group * 2 * lock + (within * file.per_cluster + index) * len,
            len,
        )
    }

    /// The map of a file, and all that it occupies.
    pub fn map(&self, inode: &Inode) -> Result<(Map, Claims)> {
        let mut walk = Walk::new(self, inode);
        walk.run(&mut |_| true)?;
        Ok((walk.map, walk.claims))
    }

    /// What a file occupies, as far as its map can be read. `is_new` gets each pointer block, and
    /// can end the walk.
    pub fn claims(&self, inode: &Inode, is_new: &mut dyn FnMut(u64) -> bool) -> Claims {
        let mut walk = Walk::new(self, inode);
        // Opening the file reports its damage, and `Logical::has_failed` a failed read.
        drop(walk.run(is_new));
        walk.claims
    }
}

struct Walk<'a> {
    space: &'a Space,
    inode: &'a Inode,
    map: Map,
    claims: Claims,
    /// The entries of its map, and the unzeroed ones among them.
    used: u64,
    unzeroed: u64,
}

impl<'a> Walk<'a> {
    fn new(space: &'a Space, inode: &'a Inode) -> Walk<'a> {
        Walk { space, inode, map: Map::default(), claims: Claims::default(), used: 0, unzeroed: 0 }
    }

    fn run(&mut self, is_new: &mut dyn FnMut(u64) -> bool) -> Result<()> {
        let (layout, inode) = (&self.space.layout, self.inode);
        let Inode { size, block, counts: Counts { used, unzeroed, copy_on_write }, .. } = *inode;
        let levels = match inode.addressing {
            _ if inode.kind == Kind::RawDevice => {
                bail!("it is a raw device mapping. Import its LUN with `lunfs disk create --from`")
            }
            _ if size == 0 && used == 0 => return Ok(()),
            RESIDENT if size <= inode.data.len() as u64 => {
                let from = inode.location.offset + layout.lock + ATTRIBUTES_LEN;
                self.map.runs.push(Run { at: 0, len: size, from });
                return Ok(());
            }
            1 | 2 => 0,
            3 | 5 => 1,
            TWO_LEVELS => 2,
            other => bail!(refusal(format!("it has the unknown addressing {other:#x}"))),
        };
        require!(copy_on_write == 0, "it has blocks of copy-on-write");
        let (shift, zeroing) = (inode.block_shift, inode.zeroing_shift);
        let is_plain =
            !layout.is_6 || shift == block.trailing_zeros() && (zeroing == shift || unzeroed == 0);
        require!(
            is_plain && block.is_power_of_two() && block <= layout.block,
            "it has unknown blocks of {block} bytes"
        );
        let top = &inode.data[if layout.is_6 { 1024 } else { 0 }..];
        let span = (layout.pointers / layout.width as u64).pow(levels);
        require!(
            size <= SIZE_MAX.min((top.len() / layout.width) as u64 * span * block),
            "it is longer than its map"
        );
        self.table(top, 0, span, is_new)?;
        for (what, found, counted) in
            [("blocks", self.used, used), ("unzeroed blocks", self.unzeroed, unzeroed)]
        {
            require!(
                found == counted,
                "its map has {found} {what}, but ESXi has counted {counted}"
            );
        }
        Ok(())
    }

    /// Each entry stands for `span` blocks of the file, from the block `first` on.
    fn table(
        &mut self,
        bytes: &[u8],
        first: u64,
        span: u64,
        is_new: &mut dyn FnMut(u64) -> bool,
    ) -> Result<()> {
        let (space, layout) = (self.space, &self.space.layout);
        for (index, entry) in (0..).zip(bytes.chunks(layout.width)) {
            let raw = match layout.width {
                8 => decode::<U64>(entry)?.get(),
                _ => decode::<U32>(entry)?.get().into(),
            };
            let block = first + index * span;
            if raw == 0 {
                continue;
            }
            match layout.address(raw)? {
                address if span == 1 => self.leaf(block, &address)?,
                Address::Item(item) if item.pool != Pool::Inodes => {
                    let at = self.claim_item(item, layout.pointers)?;
                    require!(is_new(at), "its blocks overlap those of another file");
                    let below = span / (layout.pointers / layout.width as u64);
                    self.table(&space.logical.bytes(at, layout.pointers)?, block, below, is_new)?;
                }
                _ => bail!(refusal(format!("the address {raw:#x} is no pointer block"))),
            }
        }
        Ok(())
    }

    fn claim_item(&mut self, item: Item, len: u64) -> Result<u64> {
        let at = self.space.locate(item, len)?;
        require!(
            self.claims.insert(ITEM | (at / 2048)),
            "its blocks overlap at byte {at} of the datastore"
        );
        Ok(at)
    }

    fn leaf(&mut self, block: u64, address: &Address) -> Result<()> {
        let (at, len) = (block * self.inode.block, self.inode.block);
        self.used += 1;
        let from = match *address {
            Address::Item(item) if item.pool == Pool::SubBlocks => self.claim_item(item, len)?,
            Address::Block { number, is_large, is_unzeroed } if len == self.space.layout.block => {
                // All entries of a large block have its address, each with its own flag.
                let number = number + if is_large { block % LARGE } else { 0 };
                require!(
                    number < self.space.logical.size / len,
                    "its byte {at} is outside the datastore"
                );
                require!(self.claims.insert(number), "its blocks overlap at its byte {at}");
                if is_unzeroed {
                    self.unzeroed += 1;
                    return Ok(());
                }
                number * len
            }
            _ => bail!(refusal(format!("its byte {at} is in the wrong kind of block"))),
        };
        // ESXi allocates in advance, but writes nothing there.
        require!(at < self.inode.size, "it has data after its end, at its byte {at}");
        Run { at, len: len.min(self.inode.size - at), from }.append_to(&mut self.map.runs);
        Ok(())
    }
}
