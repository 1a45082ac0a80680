//! The attribute of tests that cannot run on every machine.
//!
//! The test runner cannot ignore a test at run time, so the build script probes the machine. It
//! probes again for another user, and after programs were installed while a need was unmet. This
//! crate is apart from `lunfs-harness`, so that a new probe rebuilds only tests.

#![forbid(unsafe_code)]

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// The needs that include root.
const AS_ROOT: [&str; 3] = ["root", "fuse", "loop_device"];

/// Replaces `#[test]`, as in `#[test_needs(fuse, qemu)]`; `lunfs_harness::needs` has the names.
/// If a need is unmet, the test is ignored with the reason. With `CI=true` it fails instead. A test
/// that needs root runs in a process of its own: see `lunfs_harness::isolation`.
#[proc_macro_attribute]
pub fn test_needs(names: TokenStream, function: TokenStream) -> TokenStream {
    let names = names.into_iter().filter(|token| !matches!(token, TokenTree::Punct(_)));
    let names: Vec<String> = names.map(|name| name.to_string()).collect();
    let reasons: Vec<&str> = names.iter().map(|name| reason(name)).collect();
    let mut test = tokens("#[test]");
    let function = if names.iter().any(|name| AS_ROOT.contains(&name.as_str())) {
        begin_with(function, "if ::lunfs_harness::isolation::has_run_test() { return; }")
    } else {
        function
    };
    match reasons.into_iter().find(|why| !why.is_empty()) {
        None => test.extend(function),
        // The body stays, or the compiler would warn about the code that only it uses.
        Some(why) if option_env!("CI") == Some("true") => {
            let failure = format!("assert!(::std::hint::black_box(false), {why:?});");
            test.extend(begin_with(function, &failure));
        }
        Some(why) => test.extend([tokens(&format!("#[ignore = {why:?}]")), function]),
    }
    test
}

/// Empty if the need is met.
fn reason(name: &str) -> &'static str {
    let mut table = env!("LUNFS_NEEDS").split(';').filter_map(|entry| entry.split_once('='));
    table.find(|(need, _)| *need == name).unwrap_or_else(|| panic!("no need is called {name}")).1
}

fn begin_with(function: TokenStream, statement: &str) -> TokenStream {
    let mut function: Vec<TokenTree> = function.into_iter().collect();
    let Some(TokenTree::Group(body)) = function.pop() else { panic!("a test is a function") };
    let mut guarded = tokens(statement);
    guarded.extend(body.stream());
    function.push(Group::new(Delimiter::Brace, guarded).into());
    function.into_iter().collect()
}

fn tokens(code: &str) -> TokenStream {
    code.parse().expect("valid tokens")
}
