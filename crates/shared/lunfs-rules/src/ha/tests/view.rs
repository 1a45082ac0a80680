use super::*;
use crate::ha::view::{Departure, Member};

#[test]
fn a_volume_is_a_copy_if_its_workloads_belong_to_another_identity() {
    let resignatured = View { is_resignatured: true, ..x_on_a() };
    let rows: &[Row<'_, View>] = &[
        (|_| (), "true"),
        (|view| view.is_resignatured = false, "false"),
        (|view| view.table.workloads.clear(), "false"),
        (|view| view.catalog.volume = "volume".into(), "false"),
        (|view| view.copy().is_resignatured = false, "true"),
    ];
    check(&resignatured, |view| view.is_copy().to_string(), rows);
}

#[test]
fn a_lock_is_read_unless_a_current_report_and_its_guard_agree() {
    let rows: &[Row<'_, View>] = &[
        (|_| (), ""),
        (|view| view.rosters.clear(), ""),
        (|view| view.now_ms += 89_999, ""),
        (|view| view.now_ms += 90_000, "x"),
        (|view| view.report("a").has_left = true, "x"),
        (|view| view.mounts.clear(), "x"),
        (|view| view.want("x", Wanted::Stopped).mounts.clear(), ""),
        (|view| view.want("x", Wanted::Stopped).guard("a").workloads.clear(), "x"),
        (|view| view.want("x", Wanted::Stopped).report("a").running.clear(), "x"),
        (|view| _ = view.guard("b").workloads.insert("removed".into(), None), ""),
    ];
    check(&x_on_a(), |view| joined(view.unconfirmed()), rows);
}

#[test]
fn a_lock_that_was_read_overrides_the_reports() {
    let describe = |Member { host, availability, running, .. }: Member<'_>| {
        format!("{host}:{availability:?}({})", joined(running))
    };
    fn evacuate_namesake(view: &mut View, has_namesake: bool) {
        view.table.evacuated.insert("b".into());
        view.report("b").has_namesake = has_namesake;
        view.report("b").host = "b@98".into();
    }
    fn remount(view: &mut View) -> &mut View {
        view.report("b").mount.incarnation = 0;
        view.lock("x", Some("b"))
    }
    let rows: &[Row<'_, View>] = &[
        (|_| (), "a:Active(x) b:Active()"),
        (|view| view.reports.reverse(), "a:Active(x) b:Active()"),
        (|view| _ = view.lock("x", Some("b")), "a:Active() b:Active(x)"),
        (|view| _ = view.lock("x", Some("c")), "a:Active() b:Active() c:Down(x)"),
        (|view| _ = view.silence("b").lock("x", Some("c")), "a:Active() b:Down() c:Down(x)"),
        (|view| view.lock("x", Some("c")).mounts.clear(), "a:Down() b:Down() c:Down(x)"),
        (|view| view.lock("y", Some("b")).table.workloads.clear(), "a:Active() b:Active()"),
        (|view| _ = remount(view), "a:Active() b:NoAgent(x)"),
        (
            |view| _ = remount(view).mounts.insert(MountId { incarnation: 0, ..mount("b") }, false),
            "a:Active() b:Down() b:NoAgent(x)",
        ),
        (|view| view.report("b").unguarded = ["x".into()].into(), "a:Active(x) b:Active(x)"),
        (
            |view| {
                view.report("b").unguarded.insert("x".into());
                view.report("b").has_left = true;
            },
            "a:Active(x) b:NoAgent()",
        ),
        (|view| view.table.evacuated = ["a".into()].into(), "a:Evacuated(x) b:Active()"),
        (|view| evacuate_namesake(view, true), "a:Active(x) b@98:Evacuated()"),
        (|view| evacuate_namesake(view, false), "a:Active(x) b@98:Active()"),
    ];
    check(&x_on_a(), |view| joined(view.members().into_iter().map(describe)), rows);
}

#[test]
fn a_migrating_workload_counts_on_its_destination() {
    let rows: &[Row<'_, View>] = &[
        (|view| _ = view.run("x", "b"), "a"),
        (|view| _ = view.run("x", "b").send("x", "b"), "b"),
    ];
    check(&x_on_a(), |view| joined(view.hosts().values()), rows);
}

#[test]
fn the_plan_has_the_due_workloads_that_run_nowhere() {
    let mut usual = x_on_a();
    usual.edit("y");
    let plan = |view: &mut View| {
        let plan = view.plan().into_iter();
        joined(plan.map(|placement| format!("{}:{}", placement.name, joined(placement.candidates))))
    };
    fn stop_libvirt(view: &mut View) -> &mut View {
        view.report("b").libvirt = Some(cause(Kind::NoLibvirt));
        view
    }
    let rows: &[Row<'_, View>] = &[
        (|_| (), "y:b a"),
        (|view| _ = view.send("y", "a"), "y:a b"),
        (|view| _ = view.silence("b"), "y:a"),
        (|view| _ = stop_libvirt(view), "y:a"),
        (|view| stop_libvirt(view).edit("y").is_domain = false, "y:b a"),
        (|view| _ = view.want("y", Wanted::Stopped), ""),
        (|view| view.edit("y").failed_on = vec!["a".into(); 4], ""),
        (|view| _ = view.copy(), ""),
    ];
    check(&usual, plan, rows);
}

#[test]
fn a_restart_may_use_the_memory_that_the_workload_frees() {
    let mut full = x_on_a();
    full.run("y", "a").silence("b").report("a").free = 0;
    assert!(full.can_restart("x"));
    full.report("a").obstacles.insert("x".into(), cause(Kind::NoVolume));
    assert!(!full.can_restart("x"));
    full.report("a").obstacles.clear();
    full.keep_apart(["x", "y"]);
    assert!(!full.can_restart("x"));
}

#[test]
fn an_evacuation_names_the_destination_or_the_obstacle_of_each_workload() {
    let describe = |Departure { name, to, obstacle }| {
        format!("{name} to {}; {}", to.unwrap_or_default(), obstacle.unwrap_or_default())
    };
    let departures = |view: &mut View, restarts| {
        joined(view.evacuation("b", restarts).unwrap().into_iter().map(describe))
    };
    let mut usual = two_hosts();
    usual.run("x", "b").lock("x", Some("b"));
    let rows: &[Row<'_, View>] = &[
        (|_| (), "x to a; "),
        (|view| _ = view.silence("b"), "x to a; its machine is silent"),
        (
            |view| view.report("b").has_left = true,
            "x to a; its machine has no agent: start lunfs-ha there",
        ),
        (|view| _ = view.want("x", Wanted::Stopped), "x to a; it has not stopped yet"),
        (
            |view| view.edit("x").is_domain = false,
            "x to a; a command cannot migrate: add --restart",
        ),
        (|view| _ = view.silence("a"), "x to ; no other machine has room"),
        (
            |view| view.report("a").free = 0,
            "x to ; no other machine has room: on host a, too little memory is free",
        ),
    ];
    check(&usual, |view| departures(view, false), rows);
    usual.edit("x").is_domain = false;
    assert_eq!(departures(&mut usual, true), "x to a; ");
    assert_eq!(usual.evacuation("c", true), None);
}

#[test]
fn balance_moves_only_running_domains_that_have_rested() {
    let mut busy = x_on_a();
    busy.run("y", "a").edit("y").is_domain = false;
    let rows: &[Row<'_, View>] = &[
        (|_| (), "x"),
        (|view| view.edit("x").is_domain = false, ""),
        (|view| _ = view.want("x", Wanted::Stopped), ""),
        (|view| _ = view.send("x", "b"), ""),
        (|view| view.edit("x").moved_ms = NOW_MS - 3_600_000, ""),
    ];
    check(&busy, |view| joined(view.balance().into_iter().map(|step| step.name)), rows);
}
