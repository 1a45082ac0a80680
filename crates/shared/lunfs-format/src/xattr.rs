//! The names of the extended attributes in which lunfs keeps the state of a file.

/// The role of a replica, or of a disk in a transfer (R31).
pub const ROLE_XATTR: &[u8] = b"trusted.lunfs-role";
/// Set while the array may copy into a disk, whose blocks must not be freed then (R32).
pub const OFFLOAD_XATTR: &[u8] = b"trusted.lunfs-offload";
/// Set on the source of an instant copy. It names that copy, for people.
pub const NEEDED_BY_XATTR: &[u8] = b"trusted.lunfs-needed-by";
/// Says whether a vhost-user-blk guest may have unflushed writes. Changing it keeps the file's
/// change time, by which a restored volume is recognised.
pub const GUEST_XATTR: &[u8] = b"trusted.lunfs-guest";
/// The pieces that a guest has read while it booted. Changing it keeps the change time.
pub const BOOT_XATTR: &[u8] = b"trusted.lunfs-boot";
/// Set on a raw file whose client wrote data that resembles an image header or footer.
pub const RAW_XATTR: &[u8] = b"trusted.lunfs-raw";
/// Set on a directory whose new files are disks. New subdirectories inherit it.
pub const DISKS_XATTR: &[u8] = b"trusted.lunfs-disks";
/// Set on a disk that was created as a file, and so may hold an image of any format.
pub const ANY_FORMAT_XATTR: &[u8] = b"trusted.lunfs-any-format";
/// The source of an instant disk. Its prefix is reserved, so no program reads or changes it.
pub const SOURCE_XATTR: &[u8] = b"trusted.lunfs.source";
/// Set on a disk that several hosts may write.
pub const SHARED_XATTR: &[u8] = b"trusted.lunfs-shared";
/// Set on an anchored disk, whose map must not change (R49). Its prefix is reserved too.
pub const ANCHOR_XATTR: &[u8] = b"trusted.lunfs.anchor";
/// Set on a disk whose space stays allocated.
pub const THICK_XATTR: &[u8] = b"trusted.lunfs-thick";
/// The clients that the exports of a file have served. Changing it keeps the file's change time.
pub const CLIENTS_XATTR: &[u8] = b"trusted.lunfs-clients";
/// Set on the original of a moved file. Once deleted, it admits no writer, even beside a reader.
pub const REPLACED_XATTR: &[u8] = b"trusted.lunfs-replaced";
/// The counters of the tokens of VMs (R37). Changing it keeps the file's change time.
pub const TOKENS_XATTR: &[u8] = b"trusted.lunfs-tokens";
/// On the root directory: the result of scrubs.
pub const SCRUB_XATTR: &[u8] = b"trusted.lunfs-scrub";
/// On the root directory, followed by a name: `lunfs fence` keeps that host from rejoining.
pub const FENCED_XATTR: &[u8] = b"trusted.lunfs-fenced.";
/// On the directory of the watchlist, followed by a random name: one of its entries.
pub const WATCHLIST_XATTR: &[u8] = b"trusted.lunfs-watchlist.";
/// The serial that guests see.
pub const SERIAL_XATTR: &[u8] = b"trusted.lunfs-serial";
/// A random ID that a disk shares with its copies and replicas.
pub const LINEAGE_XATTR: &[u8] = b"trusted.lunfs-lineage";
/// On a replica of `lunfs replicate`: the path of its original at the other site.
pub const ORIGINAL_XATTR: &[u8] = b"trusted.lunfs-original";
/// On such a replica: the snapshot of its last recovery point, which all disks of its VM have.
pub const TOGETHER_XATTR: &[u8] = b"trusted.lunfs-together";
/// On a disk and its replicas: their pair, and the epoch that this one leads or follows (R54).
pub const PAIR_XATTR: &[u8] = b"trusted.lunfs-pair";
/// Followed by the hash of a snapshot's name: the record of its recovery point.
pub const POINT_XATTR: &[u8] = b"trusted.lunfs-point.";
/// On a directory of replicas, followed by the hash of a VM: the number of its last point.
pub const COUNTER_XATTR: &[u8] = b"trusted.lunfs-points.";
/// Followed by the hash of a snapshot's name and a number: a part of its point's definition.
pub const DEFINITION_XATTR: &[u8] = b"trusted.lunfs-definition.";
/// On each disk and state file that only one VM writes: the UUID of that VM (R56).
pub const VM_XATTR: &[u8] = b"trusted.lunfs-vm";
/// On each disk of a VM whose rollback is unfinished: the name of that snapshot.
pub const ROLLBACK_XATTR: &[u8] = b"trusted.lunfs-rollback";
/// On a replica: each change asks its receiver to end.
pub const EVICT_XATTR: &[u8] = b"trusted.lunfs-evict";
/// The identity of the VM from which a disk was imported.
pub const IMPORTED_XATTR: &[u8] = b"trusted.lunfs-imported";
/// The same for that VM in any state, by which a repeated import finds its ID.
pub const IMPORTED_VM_XATTR: &[u8] = b"trusted.lunfs-imported-vm";
/// On the first disk of an imported VM: the snapshot from before an unfinished conversion.
pub const CONVERSION_XATTR: &[u8] = b"trusted.lunfs-conversion";
/// On the target of a move: the path of the source, until that is deleted.
pub const PREDECESSOR_XATTR: &[u8] = b"trusted.lunfs-predecessor";
/// On a file of a pool: the identities of the members that had its name at the same time.
pub const DUPLICATE_XATTR: &[u8] = b"trusted.lunfs-duplicate";
/// Set on a disk whose move has left a symbolic link, so that each later move leaves one too.
pub const LINKED_XATTR: &[u8] = b"trusted.lunfs-linked";
/// On the copy of a plain file in a pool: the modification time of its original when both
/// were equal.
pub const COMPARED_XATTR: &[u8] = b"trusted.lunfs-compared";
/// On a file of checksums: its name, by which it returns from `lost+found`.
pub const CHECKSUMS_XATTR: &[u8] = b"trusted.lunfs-checksums";
