//! In a guest: a counter in the non-volatile memory of a TPM 2.0.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::vm::early::report;

const OWNER: u32 = 0x4000_0001;
const INDEX: u32 = 0x0100_0001;
const DEFINE_SPACE: u32 = 0x12a;
const WRITE: u32 = 0x137;
const READ: u32 = 0x14e;
/// The owner may read and write.
const ATTRIBUTES: u32 = 0x0002_0002;
/// The size of the sessions, and one with an empty password.
const PASSWORD: [u8; 13] = [0, 0, 0, 9, 0x40, 0, 0, 9, 0, 0, 0, 0, 0];
const INTERVAL: Duration = Duration::from_millis(300);

/// Returns the response after its header.
fn execute(mut tpm: &File, code_and_handles: &[u32], parameters: &[&[u8]]) -> Result<Vec<u8>> {
    let words = Vec::from_iter(code_and_handles.iter().flat_map(|word| word.to_be_bytes()));
    let body = [&words, &PASSWORD[..], &parameters.concat()].concat();
    tpm.write_all(&[&[0x80, 2][..], &(body.len() as u32 + 6).to_be_bytes(), &body].concat())?;
    let mut response = vec![0; 4096];
    let len = tpm.read(&mut response)?;
    ensure!(len >= 10 && response[6..10] == [0; 4], "the TPM answers {:x?}", &response[..len]);
    Ok(response[10..len].into())
}

fn read(tpm: &File) -> Result<u64> {
    let response = execute(tpm, &[READ, OWNER, INDEX], &[&[0, 8, 0, 0]])?;
    Ok(u64::from_be_bytes(response.get(6..14).context("a short response")?.try_into()?))
}

fn write(tpm: &File, value: u64) -> Result<()> {
    execute(tpm, &[WRITE, OWNER, INDEX], &[&[0, 8], &value.to_be_bytes(), &[0, 0]])?;
    ensure!(read(tpm)? == value, "the TPM has lost a write");
    Ok(())
}

/// Opens the TPM, and reports its number.
fn open() -> Result<(File, u64)> {
    let tpm = File::options().read(true).write(true).open("/dev/tpm0").context("/dev/tpm0")?;
    let (index, attributes) = (INDEX.to_be_bytes(), ATTRIBUTES.to_be_bytes());
    let public: [&[u8]; 5] = [&[0, 0, 0, 14], &index, &[0, 0x0b], &attributes, &[0, 0, 0, 8]];
    let found =
        read(&tpm).or_else(|_| execute(&tpm, &[DEFINE_SPACE, OWNER], &public).map(|_| 0))?;
    report(&format!("tpm {found}"));
    Ok((tpm, found))
}

/// Reports the number in the TPM, and counts it up once.
pub fn count_boot() -> Result<()> {
    let (tpm, found) = open()?;
    write(&tpm, found + 1)
}

/// Reports the counter. Then a thread counts it up, and reports each value as durable.
pub fn count() -> Result<()> {
    let (tpm, found) = open()?;
    std::thread::spawn(move || {
        let counted = (found + 1..).try_for_each(|value| {
            std::thread::sleep(INTERVAL);
            write(&tpm, value).map(|()| report(&format!("durable {value}")))
        });
        report(&format!("failed: {counted:?}"));
    });
    Ok(())
}
