use super::*;
use crate::ha::health::{Problem, Standing, problems, standings};
use crate::ha::records::Needs;
use crate::ha::rehoming::NewHome;

/// The codes of the problems, with a `!` after each critical one.
fn codes(view: &mut View) -> String {
    let code =
        |Problem { code, is_critical, .. }| code.to_owned() + ["", "!"][usize::from(is_critical)];
    joined(problems(view, &standings(view)).into_iter().map(code))
}

/// The state, host and cause of the last workload, then the problems.
fn health(view: &mut View) -> String {
    let Standing { state, host, cause, .. } = standings(view).pop().unwrap();
    let cause = cause.map(|cause| cause.kind.name().to_owned());
    let words = [Some(format!("{state:?}")), host, cause, Some(codes(view))];
    joined(words.into_iter().flatten().filter(|word| !word.is_empty()))
}

#[test]
fn a_workload_that_should_run_makes_progress_or_has_a_problem() {
    let rows: &[Row<'_, View>] = &[
        (|_| (), "Running a"),
        (|view| _ = view.send("x", "b"), "Moving a"),
        (|view| _ = view.want("x", Wanted::Stopped), "Stopping a"),
        (|view| view.report("a").starting = ["x".into()].into(), "Starting a starting ha_pending"),
        (|view| _ = view.lock("x", Some("b")), "Starting b starting ha_pending"),
        (|view| _ = view.trouble("x", "a", Kind::Starting), "Starting a starting ha_pending"),
        (|view| _ = view.trouble("x", "a", Kind::Paused), "Paused a paused ha_paused"),
        (|view| _ = view.trouble("x", "a", Kind::Crashed), "Stalled a crashed ha_stalled!"),
        (|view| _ = view.trouble("x", "a", Kind::Crashed).want("x", Wanted::Killed), "Stopping a"),
        (|view| _ = view.silence("a"), "Unknown a host_silent ha_pending"),
        (|view| _ = view.silence("a").want("x", Wanted::Stopped), "Unknown a"),
        (
            |view| view.lock("x", Some("a")).report("a").has_left = true,
            "Unknown a no_agent ha_pending ha_no_agent",
        ),
        (|view| _ = view.run("x", "b"), "Moving a"),
        (|view| _ = view.run("x", "b").want("x", Wanted::Stopped), "Stopping a"),
        (
            |view| _ = view.run("x", "b").trouble("x", "b", Kind::Paused),
            "Paused a paused ha_paused",
        ),
        (|view| _ = view.copy(), "Dormant ha_copy"),
    ];
    check(&x_on_a(), health, rows);
}

#[test]
fn a_workload_that_is_down_shows_why() {
    let mut usual = two_hosts();
    usual.lock("x", None);
    let rows: &[Row<'_, View>] = &[
        (|_| (), "Starting starting ha_pending"),
        (|view| _ = view.want("x", Wanted::Stopped), "Stopped"),
        (|view| view.edit("x").attempts = 0, "Failed start_failed ha_failed!"),
        (|view| view.edit("x").memory = 101, "Unplaced no_memory ha_unplaced!"),
        (|view| view.edit("w").memory = 101, "Starting starting ha_unplaced! ha_pending"),
        (|view| view.edit("y").memory = 101, "Unplaced no_memory ha_unplaced! ha_pending"),
    ];
    check(&usual, health, rows);
}

#[test]
fn only_a_current_report_shows_problems_of_its_machine() {
    fn stop_libvirt<'v>(view: &'v mut View, host: &str) -> &'v mut View {
        view.report(host).libvirt = Some(cause(Kind::NoLibvirt));
        view
    }
    let rows: &[Row<'_, View>] = &[
        (|view| view.report("a").unguarded = ["x".into()].into(), "ha_unguarded!"),
        (|view| view.report("a").rejected = [("x".into(), "why".into())].into(), "ha_rejected"),
        (|view| _ = stop_libvirt(view, "a"), "ha_no_libvirt"),
        (|view| stop_libvirt(view, "a").edit("x").is_domain = false, ""),
        (|view| view.report("a").version = 1, "ha_old_agent"),
        (|view| view.report("a").has_namesake = true, "ha_same_name"),
        (
            |view| {
                view.report("b").has_namesake = true;
                view.report("b").has_left = true;
            },
            "ha_no_agent ha_no_reserve",
        ),
    ];
    check(&x_on_a(), codes, rows);
}

#[test]
fn a_missing_reserve_a_broken_rule_and_an_unfenced_device_are_problems() {
    fn add_device(view: &mut View, name: &str, allows_unfenced: Option<bool>) {
        let unfenced = ["/dev/sdb".into()].into();
        let needs = Needs { unfenced, allows_unfenced, ..Needs::default() };
        view.catalog.needs.insert(name.into(), needs);
    }
    let rows: &[Row<'_, View>] = &[
        (|view| view.report("b").free = 29, "ha_no_reserve"),
        (|view| view.run("w", "a").report("b").free = 59, "ha_no_reserve"),
        (|view| view.want("x", Wanted::Stopped).report("b").free = 29, ""),
        (|view| _ = view.keep_apart(["x", "y"]), ""),
        (|view| _ = view.run("y", "a").keep_apart(["x", "y"]), "ha_no_reserve ha_rule_broken"),
        (|view| add_device(view, "x", None), "ha_unfenced"),
        (|view| add_device(view, "x", Some(true)), ""),
        (|view| add_device(view, "removed", None), ""),
    ];
    check(&x_on_a(), codes, rows);
}

#[test]
fn state_on_one_machine_is_a_problem_and_a_tpm_is_required_unless_its_loss_is_accepted() {
    for (allows_local_state, problems, required) in [
        (None, "ha_local_state", "tpm"),
        (Some(false), "ha_local_state", "tpm vars"),
        (Some(true), "", ""),
    ] {
        let needs = Needs {
            local_variables: Some("vars".into()),
            local_tpm: Some("tpm".into()),
            allows_local_state,
            ..Needs::default()
        };
        assert_eq!(Vec::from_iter(needs.required_state().cloned()).join(" "), required);
        let mut view = x_on_a();
        view.catalog.needs.insert("x".into(), needs);
        assert_eq!(codes(&mut view), problems);
    }
}

#[test]
fn records_that_have_yet_to_move_are_a_problem() {
    fn home(view: &mut View) -> &mut NewHome {
        view.catalog.new_home.insert(NewHome { point: "/new".into(), ..NewHome::default() })
    }
    let texts =
        |view: &mut View| joined(problems(view, &[]).into_iter().map(|problem| problem.what));
    let rows: &[Row<'_, View>] = &[
        (|view| _ = home(view), ""),
        (|view| home(view).is_active = true, "the records of x have yet to move to /new"),
        (
            |view| _ = home(view).leaving.insert("y".into(), Workload::default()),
            "the records of y have yet to move to /new, and some are not restarted until then",
        ),
    ];
    check(&x_on_a(), texts, rows);
}
