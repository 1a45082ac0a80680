//! The attribute of tests that cannot run on every machine.
//!
//! The test runner cannot ignore a test at run time, so the build script probes the machine. It
//! probes again for another user, and after programs were installed while a need was unmet. This
//! crate is apart from `lunfs-harness`, so that a new probe rebuilds only tests.

#![forbid(unsafe_code)]

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Replaces `#[test]`, as in `#[test_needs(fuse, qemu)]`; `lunfs_harness::needs` has the names.
/// If a need is unmet, the test is ignored with the reason. With `CI=true` it fails instead.
#[proc_macro_attribute]
pub fn test_needs(names: TokenStream, function: TokenStream) -> TokenStream {
    let names = names.into_iter().filter(|token| !matches!(token, TokenTree::Punct(_)));
    let reasons: Vec<&str> = names.map(|name| reason(&name.to_string())).collect();
    let mut test = tokens("#[test]");
    match reasons.into_iter().find(|why| !why.is_empty()) {
        None => test.extend(function),
        Some(why) if option_env!("CI") == Some("true") => test.extend(failing(function, why)),
        Some(why) => test.extend([tokens(&format!("#[ignore = {why:?}]")), function]),
    }
    test
}

/// Empty if the need is met.
fn reason(name: &str) -> &'static str {
    let mut table = env!("LUNFS_NEEDS").split(';').filter_map(|entry| entry.split_once('='));
    table.find(|(need, _)| *need == name).unwrap_or_else(|| panic!("no need is called {name}")).1
}

/// Keeps the body behind the failure, or the compiler would warn about the code that only it uses.
fn failing(function: TokenStream, why: &str) -> TokenStream {
    let mut function: Vec<TokenTree> = function.into_iter().collect();
    let Some(TokenTree::Group(body)) = function.pop() else { panic!("a test is a function") };
    let mut guarded = tokens(&format!("assert!(::std::hint::black_box(false), {why:?});"));
    guarded.extend(body.stream());
    function.push(Group::new(Delimiter::Brace, guarded).into());
    function.into_iter().collect()
}

fn tokens(code: &str) -> TokenStream {
    code.parse().expect("valid tokens")
}
