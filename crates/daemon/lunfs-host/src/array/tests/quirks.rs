//! Arrays that lack a feature, have a limit, or read the standard in their own way.

use lunfs_needs::test_needs;

use super::*;
use crate::array::Firmware;

/// Answers a command, perhaps with the help of the unit.
type Quirk = fn(&Command, &Cable) -> Outcome;

struct Quirky<T>(T, Quirk);

impl Transport for Quirky<Cable> {
    fn execute(&self, command: &Command) -> Outcome {
        self.1(command, &self.0)
    }
}

impl Topology for Quirky<Cables> {
    fn list(&self) -> Vec<PathName> {
        self.0.list()
    }

    fn transport(&self, path: &PathName) -> Box<dyn Transport> {
        let cables = self.0.0.borrow();
        let cable = cables.iter().find(|cable| instance(cable) == path.instance).unwrap();
        Box::new(Quirky(cable.clone(), self.1))
    }

    fn ports(&self, path: &PathName) -> Vec<Port> {
        self.0.ports(path)
    }

    fn is_removed(&self) -> bool {
        false
    }
}

impl San {
    async fn quirky(&self, quirk: Quirk) -> Array {
        let source = Arc::new(Source::open(self.image.path(), Access::ReadWrite).unwrap());
        let cables = Box::new(Quirky(self.cables("a"), quirk));
        array(Array::over(cables, &source, scsi::probe).await.unwrap())
    }
}

fn sense([key, asc, ascq]: [u8; 3]) -> Outcome {
    Outcome::of(Response { status: 2, sense: vec![0x72, key, asc, ascq], ..Response::default() })
}

fn edited(outcome: Outcome, edit: impl FnOnce(&mut Vec<u8>)) -> Outcome {
    let Outcome::Good(mut data) = outcome else { return outcome };
    edit(&mut data);
    Outcome::Good(data)
}

#[test]
fn only_a_known_array_is_trusted_with_compare_and_write() {
    for (vendor, compare_and_write_blocks, firmware, doubt) in [
        ("LUNFS", 1, Firmware::Known, None),
        ("LUNFS", 0, Firmware::Known, Some("no COMPARE AND WRITE")),
        ("QNAP", 1, Firmware::Lio, Some("atomicity")),
        ("SCST_BIO", 1, Firmware::Scst, Some("deadlock")),
        ("ACME", 1, Firmware::Unknown, Some("ACME TEST ARRAY")),
    ] {
        let vendor = vendor.into();
        let san = San::new(Config { vendor, compare_and_write_blocks, ..Config::default() });
        let a = block_on(san.machine("a"));
        let found = a.doubt_about_compare_and_write();
        assert_eq!((a.firmware(), found.is_some()), (firmware, doubt.is_some()));
        assert!(found.unwrap_or_default().contains(doubt.unwrap_or_default()));
    }
}

#[test]
fn the_harmless_probe_sends_scst_no_reservation_command() {
    for (vendor, is_at_risk) in [("SCST_BIO", true), ("LUNFS", false)] {
        let san = San::new(Config { vendor: vendor.into(), ..Config::default() });
        let source = Arc::new(Source::open(san.image.path(), Access::ReadOnly).unwrap());
        let open = Array::over(Box::new(san.cables("a")), &source, scsi::probe_unless_scst);
        let (support, log) = block_on(san.log(open));
        let asks = |it: &Record| it.operation != Operation::Inquiry;
        assert_eq!(log.iter().any(asks), !is_at_risk, "{vendor}");
        let advice = support.err().map(|e| e.to_string().contains("--locking intents"));
        assert_eq!(advice, is_at_risk.then_some(true), "{vendor}");
    }
}

#[test]
fn a_lun_without_compare_and_write_is_never_sent_one() {
    let san = San::new(Config { compare_and_write_blocks: 0, ..Config::default() });
    block_on(async {
        let a = san.host("a", 1).await;
        let (result, log) = san.log(swap(&a, 0, 1)).await;
        assert!(matches!(result, Err(IoError::Failed(_))) && log.is_empty(), "{result:?}");
        assert!(a.test_compare_and_write().await.unwrap().is_some());
    });
}

/// Each heartbeat flushed, and one error there self-fenced the host.
#[test]
fn a_lun_without_fua_is_flushed_only_if_it_has_a_cache() {
    for write_cache in [false, true] {
        let san = San::new(Config { fua: false, write_cache, ..Config::default() });
        let (_, log) = block_on(async { san.log(swap(&san.host("a", 1).await, 0, 1)).await });
        assert_eq!(operations(&log).contains(&Operation::SynchronizeCache), write_cache);
    }
}

#[test_needs(loop_device)]
fn a_block_smaller_than_that_of_the_lun_is_not_written() {
    let san = San::new(Config { block_size: 4096, ..Config::default() });
    let device = LoopDevice::attach(san.image.path(), 4096);
    block_on(async {
        let source = Arc::new(Source::open(device.path(), Access::ReadWrite).unwrap());
        let a = array(Array::over(Box::new(san.cables("a")), &source, scsi::probe).await.unwrap());
        let result = a.write_once(PathId(0), AT, vec![1; 512], Instant::FAR).await;
        assert!(matches!(result, Err(IoError::Failed(why)) if why.contains("blocks of 4096")));
    });
}

#[test]
fn a_read_is_split_at_the_limit_of_the_array() {
    let san = San::new(Config::default());
    san.image.open().write_all_at(&[7], AT + 10_239).unwrap();
    block_on(async {
        let eight_blocks: Quirk = |command, cable| match command.bytes[..3] {
            [0x12, 1, 0xb0] => {
                edited(cable.execute(command), |page| page[8..12].copy_from_slice(&[0, 0, 0, 8]))
            }
            [0x88, ..] if command.bytes[13] > 8 => sense([5, 0x24, 0]),
            _ => cable.execute(command),
        };
        let read = san.quirky(eight_blocks).await.read(AT, 10_240).await.unwrap();
        assert_eq!((read.len(), read.last()), (10_240, Some(&7)));
    });
}

#[test]
fn a_full_pool_and_a_full_table_of_registrations_are_named() {
    let san = San::new(Config { thin_pool: Some(SIZE), ..Config::default() });
    san.unit.set_pool_free(0).unwrap();
    san.unit.limit_registrations(0);
    block_on(async {
        let a = san.machine("a").await;
        let outages = a.fabric().outages;
        let written = a.write_once(PathId(0), AT, vec![1; 512], Instant::FAR).await;
        assert!(matches!(written, Err(IoError::PoolFull(_))), "{written:?}");
        let error = a.register(PathId(1), key(1)).await.unwrap_err().to_string();
        assert!(error.contains("sd12") && error.contains("registrations is full"), "{error}");
        assert_eq!(a.fabric().outages, outages);
    });
}

/// Hitachi's arrays without host mode option 25 are said to do this.
#[test]
fn a_path_has_no_key_if_the_array_refuses_every_one() {
    let san = San::new(Config::default());
    block_on(async {
        let strict: Quirk = |command, cable| match (&command.bytes[..2], &command.transfer) {
            ([0x5f, 0], Transfer::Out(keys)) if keys[..16] == [0; 16] => Outcome::Conflict,
            _ => cable.execute(command),
        };
        let (_, a) = (san.host("b", 2).await, san.quirky(strict).await);
        assert_eq!(a.registered_key(PathId(0)).await, Ok(None));
    });
}

/// Old versions of LIO shorten the length, and some arrays refuse more than 8 KiB.
#[test]
fn all_keys_are_read_from_an_array_that_shortens_the_list() {
    let san = San::new(Config::default());
    block_on(async {
        for number in 1..=130 {
            san.host(&format!("m{number}"), number).await;
        }
        let shortening: Quirk = |command, cable| match (command.bytes[0], &command.transfer) {
            (0x5e, Transfer::In(8193..)) => sense([5, 0x24, 0]),
            (0x5e, _) if command.bytes[1] == 0 => edited(cable.execute(command), |list| {
                let len = list.len() as u32 - 8;
                list[4..8].copy_from_slice(&len.to_be_bytes());
            }),
            _ => cable.execute(command),
        };
        assert_eq!(san.quirky(shortening).await.status().await.unwrap().keys.len(), 260);
    });
}
