//! A guest that is small enough to be emulated twice: a boot sector that uses the BIOS's driver.
//!
//! Write `n` stores `n` at the start of block `n` of its disk. After it the guest reads block
//! `n / 2`, rounded up. An I/O error or a wrong number ends QEMU.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};

/// The device through which the guest ends QEMU.
pub const EXIT_DEVICE: &str = "isa-debug-exit,iobase=0xf4";
/// The address of the number of acknowledged writes, which has four bytes.
pub const COUNT_ADDRESS: u32 = 0x9000;
const BLOCK: u64 = 4096;

/// In real mode. The BIOS passes the drive in `dl`. The buffer is at 0xa000.
const CODE: &[&[u8]] = &[
    b"\x66\x31\xff",                         // xor edi, edi
    b"\x8e\xdf",                             // mov ds, di
    b"\x66\x47",                             // next: inc edi
    b"\x66\x89\x3e\x00\xa0",                 // mov [buffer], edi
    b"\x66\x89\xfb",                         // mov ebx, edi
    b"\xb8\x00\x43",                         // mov ax, 0x4300: write
    b"\xe8\x18\x00",                         // call transfer
    b"\x66\x89\x3e\x00\x90",                 // mov [count], edi
    b"\x66\x43",                             // inc ebx
    b"\x66\xd1\xeb",                         // shr ebx, 1
    b"\xb4\x42",                             // mov ah, 0x42: read
    b"\xe8\x09\x00",                         // call transfer
    b"\x66\x39\x1e\x00\xa0",                 // cmp [buffer], ebx
    b"\x74\xda",                             // je next
    b"\xe6\xf4",                             // fail: out 0xf4, al
    b"\x67\x66\x8d\x0c\xdd\x00\x00\x00\x00", // transfer: lea ecx, [8 * ebx]
    b"\x66\x6a\x00\x66\x51",                 // push the sector, 64 bits
    b"\x6a\x00\x68\x00\xa0",                 // push the buffer's segment and offset
    b"\x6a\x01\x6a\x10",                     // push the number of sectors and the packet's size
    b"\x89\xe6",                             // mov si, sp
    b"\xcd\x13",                             // int 0x13
    b"\x72\xe1",                             // jc fail
    b"\x83\xc4\x10",                         // add sp, 16
    b"\xc3",                                 // ret
];

/// The first sector of the disk.
pub fn bytes() -> Vec<u8> {
    let mut sector = CODE.concat();
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    sector
}

/// Fails unless `image` has the first `count` writes.
pub fn verify(image: &Path, count: u64) -> Result<()> {
    let (image, mut bytes) = (File::open(image)?, [0; 4]);
    for number in 1..=count {
        image.read_exact_at(&mut bytes, number * BLOCK)?;
        let found = u64::from(u32::from_le_bytes(bytes));
        ensure!(found == number, "block {number} of {count} holds {found}");
    }
    Ok(())
}
