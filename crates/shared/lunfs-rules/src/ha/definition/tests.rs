use super::*;

/// A machine. Definitions are written as `a=x,b=y/z;note`: two disks, of which one has a backing
/// file, and other contents.
struct Machine {
    stored: String,
    origin: Option<Origin>,
}

fn disks(text: &str) -> Disks {
    let disks = text.split(';').next().unwrap().split(',').filter_map(|disk| disk.split_once('='));
    disks
        .map(|(target, chain)| (target.into(), chain.split('/').map(Into::into).collect()))
        .collect()
}

fn version(text: &str) -> Version {
    let sum =
        |text: &str| text.bytes().fold(1_u32, |sum, byte| sum.wrapping_mul(31) ^ u32::from(byte));
    let (_, rest) = text.split_once(';').unwrap_or_default();
    Version { sum: sum(text), rest: sum(rest), disks: disks(text) }
}

impl Machine {
    fn defined(stored: &str) -> Machine {
        let origin = Some(Origin::new(&version(stored), &version(stored)));
        Machine { stored: stored.into(), origin }
    }

    /// An empty config is none. A live one that ends with `.` has ended.
    fn merge(&mut self, config_text: &str, live_text: Option<&str>) -> &str {
        let (stored, config) = (version(&self.stored), version(config_text));
        let live = live_text.map(|text| disks(text.trim_end_matches('.')));
        let sources = Sources {
            stored: &stored,
            config: Some(&config).filter(|_| !config_text.is_empty()),
            live: live.as_ref(),
            is_running: live_text.is_some_and(|text| !text.ends_with('.')),
        };
        let Some(Merge { base, disks, origin }) = sources.merge(self.origin.as_ref()) else {
            return &self.stored;
        };
        let disk = |(target, side): (String, _)| {
            format!("{target}={}", sources.disk(side, &target).unwrap().join("/"))
        };
        let base = if base == Side::Config { config_text } else { &self.stored };
        let rest = base.find(';').map_or("", |at| &base[at..]);
        self.stored = Vec::from_iter(disks.into_iter().map(disk)).join(",") + rest;
        self.origin = Some(Origin { stored: version(&self.stored).sum, ..origin });
        &self.stored
    }

    fn is_behind(&self, config: Option<&str>, is_running: bool) -> bool {
        let stored = &version(&self.stored);
        let config = config.map(version);
        Sources { stored, config: config.as_ref(), live: None, is_running }
            .is_behind(self.origin.as_ref(), is_running)
    }

    fn admit(&self, config: &str) -> Result<(), Refusal> {
        let (stored, config) = (&version(&self.stored), &version(config));
        let live = Some(&config.disks);
        Sources { stored, config: Some(config), live, is_running: false }
            .admit(self.origin.as_ref())
    }
}

#[test]
fn a_disk_that_only_the_live_domain_has_switched_outlasts_edits_and_its_end() {
    let mut machine = Machine::defined("a=old");
    assert_eq!(machine.merge("a=old", Some("a=new")), "a=new");
    assert_eq!(machine.merge("a=old;memory", Some("a=new")), "a=new;memory");
    assert_eq!(machine.merge("", Some("a=new")), "a=new;memory");
    assert_eq!(machine.merge("", Some("a=new.")), "a=new;memory");
    assert_eq!(machine.merge("a=old;memory", Some("a=new.")), "a=new;memory");
    assert_eq!(machine.merge("a=old;cpu", None), "a=new;cpu");
    assert_eq!(machine.admit("a=old;cpu"), Err(Refusal::Disk("a".into())));
}

#[test]
fn a_config_that_follows_its_live_domain_late_is_in_step() {
    let mut machine = Machine::defined("a=base");
    assert_eq!(machine.merge("a=base", Some("a=top/base/")), "a=top/base/");
    assert_eq!(machine.merge("a=top/base", Some("a=top/base/")), "a=top/base");
    assert_eq!(machine.admit("a=top/base"), Ok(()));
    assert_eq!(machine.merge("", Some("a=top/")), "a=top/");
}

#[test]
fn an_edit_of_a_disk_in_use_waits_for_the_end_of_the_domain() {
    let mut machine = Machine::defined("a=x,b=y");
    assert_eq!(machine.merge("a=z,c=w;memory", Some("a=x,b=y")), "a=x,b=y,c=w;memory");
    assert_eq!(machine.merge("a=z,c=w;memory", Some("a=x,b=y")), "a=x,b=y,c=w;memory");
    assert_eq!(machine.merge("a=z,c=w;memory", Some("a=x,b=y.")), "a=z,c=w;memory");
    assert_eq!(machine.admit("a=z,c=w;memory"), Ok(()));
}

#[test]
fn hot_plug_and_unplug_are_stored_without_the_config() {
    let mut machine = Machine::defined("a=x,b=y");
    assert_eq!(machine.merge("a=x,b=y", Some("a=x,c=z")), "a=x,c=z");
    assert_eq!(machine.merge("a=x,b=y", Some("a=x,c=z.")), "a=x,c=z");
    assert_eq!(machine.merge("a=x,b=y", Some("a=x")), "a=x");
}

#[test]
fn an_outdated_config_is_not_stored_and_does_not_start() {
    let mut machine = Machine { stored: "a=new;memory".into(), ..Machine::defined("a=old") };
    assert_eq!(machine.merge("a=old;cpu", None), "a=new;memory");
    assert_eq!(machine.admit("a=old;cpu"), Err(Refusal::Disk("a".into())));
    assert_eq!(machine.admit("a=new;cpu"), Err(Refusal::Outdated));
    assert_eq!(machine.admit("a=new;memory"), Ok(()));
    // The domain migrates here, and is edited.
    assert_eq!(machine.merge("a=old;cpu", Some("a=new")), "a=new;memory");
    assert_eq!(machine.merge("a=old;video", Some("a=new.")), "a=new;video");
    assert_eq!(machine.merge("a=old;sound", None), "a=new;sound");
}

/// After a migration without `--persistent`, the config of the destination may be old.
#[test]
fn a_pivot_that_rewrites_an_outdated_config_does_not_store_the_rest_of_it() {
    let mut machine = Machine { stored: "a=x;memory".into(), origin: None };
    assert_eq!(machine.merge("a=x", Some("a=x")), "a=x;memory");
    assert_eq!(machine.merge("a=y", Some("a=y")), "a=y;memory");
    assert_eq!(machine.merge("a=z/y", Some("a=z")), "a=z/y;memory");
    assert_eq!(machine.admit("a=z/y"), Err(Refusal::Outdated));
    // It has left, so this edit is not of the definition that runs.
    assert_eq!(machine.merge("a=z/y;cpu", None), "a=z/y;memory");
}

#[test]
fn a_guest_is_frozen_until_the_doubt_before_a_switch_or_the_switch_is_stored() {
    let at = |seconds| Instant(0) + Duration::from_secs(seconds);
    let usage = |text, doubt: bool| Usage { disks: disks(text), doubt: doubt.then(String::new) };
    let mut recorder = Recorder::new(at(0), usage("a=x", false));
    for (second, text, is_switching, is_exposed, is_in_doubt) in [
        (1, "a=x", false, false, false),
        (2, "a=x", true, true, true),
        (3, "a=x", false, false, true),
        (3, "a=y", false, false, false),
        (4, "a=y", true, true, true),
        (6, "a=y", false, false, false),
        (7, "a=z", false, true, false),
    ] {
        recorder.observe(at(second), usage(text, is_switching));
        let found = (recorder.is_exposed(), recorder.seen.doubt.is_some());
        assert_eq!(found, (is_exposed, is_in_doubt), "at {second} s");
        recorder.stored = recorder.seen.clone();
    }
}

#[test]
fn a_disk_that_all_agree_on_comes_from_the_config_only_after_an_edit() {
    let mut machine = Machine::defined("a=top");
    machine.merge("a=top", Some("a=other"));
    assert_eq!(machine.merge("a=top", Some("a=top/base")), "a=top/base");
    assert_eq!(machine.merge("a=top", Some("a=top")), "a=top/base");
    assert_eq!(machine.merge("a=top,b=y", Some("a=top")), "a=top,b=y");
}

#[test]
fn a_merged_edit_does_not_undo_a_later_switch() {
    let mut machine = Machine::defined("a=x,b=y");
    assert_eq!(machine.merge("a=z", None), "a=z");
    assert_eq!(machine.merge("a=z", Some("a=v,b=w.")), "a=v,b=w");
}

#[test]
fn a_disk_that_was_added_for_the_next_start_can_be_unplugged_after_it() {
    let mut machine = Machine::defined("a=x");
    assert_eq!(machine.merge("a=x,b=y", Some("a=x.")), "a=x,b=y");
    assert_eq!(machine.merge("a=x,b=y", Some("a=x")), "a=x");
}

#[test]
fn a_config_with_an_old_disk_is_replaced_unless_it_may_have_an_edit() {
    let mut machine = Machine::defined("a=old");
    assert!(!machine.is_behind(Some("a=old"), false));
    machine.merge("a=old", Some("a=new"));
    for (config, is_running, is_behind) in [
        (Some("a=old"), true, true),
        (Some("a=old;cpu"), true, false),
        (Some("a=old;cpu"), false, true),
        (Some("a=other"), false, false),
        (None, false, false),
    ] {
        assert_eq!(machine.is_behind(config, is_running), is_behind, "{config:?} {is_running}");
    }
}

/// A failover would have attached the disk twice.
#[test]
fn a_disk_that_an_edit_gives_another_target_moves_when_its_domain_ends() {
    let mut machine = Machine::defined("sda=x");
    assert_eq!(machine.merge("vda=x", Some("sda=x")), "sda=x");
    assert!(!machine.is_behind(Some("vda=x"), true));
    assert_eq!(machine.merge("vda=x", Some("sda=x.")), "vda=x");
}
