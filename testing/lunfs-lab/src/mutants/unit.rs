//! Runs the core's unit tests from the integration test executable, which saves a second build of
//! the core.
//!
//! In the copy the test modules are part of the library, and one function runs a test by name.

use std::fmt::Write as _;

use anyhow::{Context, Result};
use syn::{Attribute, Item, ItemMod, Visibility};

use super::find::{is_test, range};
use super::rewrite::Edits;

/// Paths of the test functions.
#[derive(Default)]
pub struct UnitTests(Vec<String>);

impl UnitTests {
    /// Makes the tests and modules of a file visible to the crate. `path` is relative to `src`.
    pub fn expose(&mut self, path: &str, text: &str, edits: &mut Edits) -> Result<()> {
        let tree = syn::parse_file(text).with_context(|| format!("cannot parse {path}"))?;
        let module = path.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
        let is_test_file = module.contains("::tests");
        // Tests may use test-only items outside their own module.
        for (at, attribute) in text.match_indices("#[cfg(test)]") {
            edits.replace(at..at + attribute.len(), 0, "");
        }
        self.items(&module, is_test_file, &tree.items, edits);
        Ok(())
    }

    fn items(&mut self, module: &str, in_tests: bool, items: &[Item], edits: &mut Edits) {
        for item in items {
            match item {
                Item::Mod(inner) => self.module(module, inner, edits),
                Item::Fn(test) if in_tests && is_test(&test.attrs) => {
                    // The runner cannot expect a panic.
                    if test.attrs.iter().any(|a| a.path().is_ident("should_panic")) {
                        continue;
                    }
                    remove(&test.attrs, edits);
                    edits.open(range(&test.sig).start, 0, "pub(crate) ");
                    self.0.push(format!("{module}::{}", test.sig.ident));
                }
                _ => {}
            }
        }
    }

    fn module(&mut self, parent: &str, module: &ItemMod, edits: &mut Edits) {
        match &module.vis {
            Visibility::Inherited => edits.open(range(&module.mod_token).start, 0, "pub(crate) "),
            Visibility::Restricted(old) => edits.replace(range(old), 0, "pub(crate)"),
            Visibility::Public(_) => {}
        }
        if let Some((_, items)) = &module.content {
            self.items(&format!("{parent}::{}", module.ident), true, items, edits);
        }
    }

    /// Source of the function that runs a test by name.
    pub fn runner(&self) -> String {
        let mut text = "pub fn unit_test(name: &str) {\n    match name {\n".to_owned();
        for name in &self.0 {
            let _ = writeln!(text, "        {name:?} => crate::{name}(),");
        }
        text + "        _ => panic!(\"no unit test has this name\"),\n    }\n}\n"
    }

    /// Source of the integration tests that call the runner.
    pub fn callers(&self) -> String {
        let caller = |name: &String| {
            let function = name.replace("::", "_");
            format!("#[test]\nfn {function}() {{\n    lunfs_core::unit_test({name:?});\n}}\n")
        };
        self.0.iter().map(caller).collect()
    }
}

/// Removes `#[test]`.
fn remove(attributes: &[Attribute], edits: &mut Edits) {
    for attribute in attributes.iter().filter(|a| is_test(std::slice::from_ref(a))) {
        edits.replace(range(attribute), 0, "");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_test_can_be_called_from_outside() {
        let text = "mod rooms;\n#[cfg(test)]\nmod tests {\n    #[test]\n    fn it_works() {}\n}\n";
        let (mut tests, mut edits) = (UnitTests::default(), Edits::default());
        tests.expose("journal/write.rs", text, &mut edits).expect("parses");
        let expected = "pub(crate) mod rooms;\n\npub(crate) mod tests {\n    \n    \
                        pub(crate) fn it_works() {}\n}\n";
        assert_eq!(edits.apply(text).text, expected);
        assert!(tests.runner().contains("crate::journal::write::tests::it_works()"));
        assert!(tests.callers().contains("fn journal_write_tests_it_works()"));
    }
}
