//! Parameter data that describes the logical unit: INQUIRY with its VPD pages, MODE SENSE, READ
//! CAPACITY and REPORT LUNS. Pure functions; the caller cuts the data to the allocation length.

use super::TRANSFER_BYTES_MAX;
use super::pool::PAGE_BYTES;
use crate::Config;
use crate::scsi::{Command, Nexus, Sense};

const REVISION: &str = "0001";
/// SAM-5, iSCSI, SPC-4 and SBC-3, each with no version claimed.
const VERSION_DESCRIPTORS: [u16; 4] = [0x00a0, 0x0960, 0x0460, 0x04c0];

const CACHING_PAGE: u8 = 0x08;
const CONTROL_PAGE: u8 = 0x0a;
const ALL_PAGES: u8 = 0x3f;

pub fn inquiry(config: &Config, nexus: &Nexus, command: &Command) -> Result<Vec<u8>, Sense> {
    let page = command.cdb[2];
    let body = match (command.cdb[1] & 0x03, page) {
        (0, 0x00) => return Ok(standard_inquiry(config)),
        (1, 0x00) if config.thin_pool.is_some() => vec![0x00, 0x80, 0x83, 0xb0, 0xb1, 0xb2],
        (1, 0x00) => vec![0x00, 0x80, 0x83, 0xb0, 0xb1],
        (1, 0x80) => format!("{:016x}", config.serial).into_bytes(),
        (1, 0x83) => device_identification(config, nexus),
        (1, 0xb0) => block_limits(config),
        (1, 0xb1) => block_device_characteristics(),
        // LBPU and LBPRZ; thin provisioned.
        (1, 0xb2) if config.thin_pool.is_some() => vec![0, 0x84, 2, 0],
        _ => return Err(Sense::INVALID_FIELD_IN_CDB),
    };
    Ok([&[0, page][..], &(body.len() as u16).to_be_bytes(), &body].concat())
}

fn standard_inquiry(config: &Config) -> Vec<u8> {
    const LEN: u8 = 96;
    const SPC_4: u8 = 0x06;
    const HISUP_AND_FORMAT_2: u8 = 0x12;
    const MULTIP: u8 = 0x10;
    const CMDQUE: u8 = 0x02;
    const IMPLICIT_ALUA: u8 = 0x10;
    let tpgs = if config.alua { IMPLICIT_ALUA } else { 0 };
    let mut data = vec![0, 0, SPC_4, HISUP_AND_FORMAT_2, LEN - 5, tpgs, MULTIP, CMDQUE];
    data.extend(format!("{:8}{:16}{REVISION}", config.vendor, config.product).bytes());
    data.resize(58, 0);
    data.extend(VERSION_DESCRIPTORS.iter().flat_map(|version| version.to_be_bytes()));
    data.resize(LEN.into(), 0);
    data
}

fn device_identification(config: &Config, nexus: &Nexus) -> Vec<u8> {
    // Binary; of the logical unit; NAA.
    let mut body = vec![0x01, 0x03, 0, 16];
    body.extend(config.naa().expect("the configuration was checked").to_be_bytes());
    body.extend(config.serial.to_be_bytes());
    // iSCSI, binary; of the target port; relative target port identifier.
    body.extend([0x51, 0x94, 0, 4, 0, 0]);
    body.extend(nexus.portal.to_be_bytes());
    if config.alua {
        // The same, for its target port group.
        body.extend([0x51, 0x95, 0, 4, 0, 0, 0, nexus.controller()]);
    }
    body
}

fn block_limits(config: &Config) -> Vec<u8> {
    let mut body = vec![0; 60];
    body[1] = config.compare_and_write_blocks;
    body[4..8].copy_from_slice(&(TRANSFER_BYTES_MAX / config.block_size).to_be_bytes());
    if config.thin_pool.is_some() {
        // UNMAP: the most blocks, the most descriptors, the granularity.
        let limits = [(1 << 30) / config.block_size, 1, PAGE_BYTES as u32 / config.block_size];
        body[16..28].copy_from_slice(&limits.map(u32::to_be_bytes).concat());
    }
    body
}

fn block_device_characteristics() -> Vec<u8> {
    const NON_ROTATING: u8 = 1;
    let mut body = vec![0; 60];
    body[1] = NON_ROTATING;
    body
}

/// No block descriptor is returned, which the standard allows whatever DBD says.
pub fn mode_sense(config: &Config, command: &Command) -> Result<Vec<u8>, Sense> {
    const DPOFUA: u8 = 0x10;
    let mut pages = match (command.cdb[2] & 0x3f, command.cdb[3]) {
        (CACHING_PAGE, 0x00 | 0xff) => vec![caching_page(config)],
        (CONTROL_PAGE, 0x00 | 0xff) => vec![control_page(config)],
        (ALL_PAGES, 0x00 | 0xff) => vec![caching_page(config), control_page(config)],
        _ => return Err(Sense::INVALID_FIELD_IN_CDB),
    };
    match command.cdb[2] >> 6 {
        // The mask of changeable values: there is no MODE SELECT.
        1 => pages.iter_mut().for_each(|page| page[2..].fill(0)),
        3 => return Err(Sense::SAVING_PARAMETERS_NOT_SUPPORTED),
        _ => {}
    }
    let pages = pages.concat();
    let len = pages.len() as u8;
    let flags = if config.fua { DPOFUA } else { 0 };
    let header: &[u8] = match command.cdb_len() {
        6 => &[len + 3, 0, flags, 0],
        _ => &[0, len + 6, 0, flags, 0, 0, 0, 0],
    };
    Ok([header, &pages].concat())
}

fn caching_page(config: &Config) -> Vec<u8> {
    const WCE: u8 = 0x04;
    let mut page = vec![CACHING_PAGE, 18, if config.write_cache { WCE } else { 0 }];
    page.resize(20, 0);
    page
}

fn control_page(config: &Config) -> Vec<u8> {
    const UNRESTRICTED_REORDERING: u8 = 0x10;
    const TAS: u8 = 0x40;
    let tas = if config.task_aborted_status { TAS } else { 0 };
    // The busy timeout period is unlimited.
    vec![CONTROL_PAGE, 10, 0, UNRESTRICTED_REORDERING, 0, tas, 0, 0, 0xff, 0xff, 0, 0]
}

pub fn read_capacity(config: &Config, blocks: u64, command: &Command) -> Vec<u8> {
    let last = blocks - 1;
    let block_size = config.block_size.to_be_bytes();
    if command.cdb_len() == 10 {
        return [u32::try_from(last).unwrap_or(u32::MAX).to_be_bytes(), block_size].concat();
    }
    const LBPME_AND_LBPRZ: u8 = 0xc0;
    let thin = if config.thin_pool.is_some() { LBPME_AND_LBPRZ } else { 0 };
    [&last.to_be_bytes()[..], &block_size, &[0, 0, thin], &[0; 17]].concat()
}

/// The logical unit is LUN 0, and there are no well known logical units.
pub fn report_luns(command: &Command) -> Result<Vec<u8>, Sense> {
    match command.cdb[2] {
        0x00 | 0x02 => Ok([&8u32.to_be_bytes()[..], &[0; 12]].concat()),
        0x01 => Ok(vec![0; 8]),
        _ => Err(Sense::INVALID_FIELD_IN_CDB),
    }
}
