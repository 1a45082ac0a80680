//! Rejects tuple patterns as parameters of functions: they hide a long list of parameters. Closures
//! are exempt, since their caller chooses the arguments.

use syn::spanned::Spanned as _;
use syn::visit::Visit;
use syn::{FnArg, Pat, Signature};

use super::{File, Finding};

/// Finds parameters that are tuple patterns.
pub fn check(files: &[File]) -> Vec<Finding> {
    files.iter().filter(|file| file.is_rust()).flat_map(check_file).collect()
}

fn check_file(file: &File) -> Vec<Finding> {
    // Parsing is slow, and formatted code has this text at the end of each such pattern.
    let is_in_code = |at: usize| {
        let line = file.text[..at].rsplit('\n').next().unwrap_or_default();
        !line.trim_start().starts_with("//")
    };
    if !file.text.match_indices("): ").any(|(at, _)| is_in_code(at)) {
        return Vec::new();
    }
    let mut search = Search { file, findings: Vec::new() };
    match syn::parse_file(&file.text) {
        Ok(tree) => search.visit_file(&tree),
        Err(e) => return vec![file.finding(e.span().start().line, format!("cannot parse: {e}"))],
    }
    search.findings
}

struct Search<'a> {
    file: &'a File,
    findings: Vec<Finding>,
}

impl Visit<'_> for Search<'_> {
    fn visit_signature(&mut self, signature: &Signature) {
        for input in &signature.inputs {
            if matches!(input, FnArg::Typed(typed) if is_tuple(&typed.pat)) {
                let name = &signature.ident;
                let what = format!("fn {name}: replace the tuple with parameters or a struct");
                self.findings.push(self.file.finding(input.span().start().line, what));
            }
        }
    }
}

fn is_tuple(pattern: &Pat) -> bool {
    match pattern {
        Pat::Tuple(tuple) => !tuple.elems.is_empty(),
        Pat::Reference(reference) => is_tuple(&reference.pat),
        Pat::Ident(binding) => binding.subpat.as_ref().is_some_and(|(_, inner)| is_tuple(inner)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(text: &str) -> Vec<String> {
        let file = File { path: "a.rs".into(), text: text.into() };
        check(&[file]).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_tuple_pattern_is_refused_as_a_parameter_of_any_function() {
        for text in [
            "fn f(a: u8,\n(b, mut c): Pair) {}",
            "impl A { fn f(&self,\n&(a, b): &Pair) {} }",
            "trait A { fn f(\npair @ (a, b): Pair) {} }",
            "fn outer() {\nfn f((a, b): Pair) {} }",
        ] {
            let expected = "a.rs:2: fn f: replace the tuple with parameters or a struct";
            assert_eq!(findings(text), [expected], "{text}");
        }
    }

    #[test]
    fn closures_and_other_patterns_are_accepted() {
        for text in [
            "fn f() { let add = |(a, b): Pair| a + b; }",
            "fn f(pair: Pair) { let (a, b): Pair = pair; }",
            "fn f(Slot(slot): Slot, Range { start, end }: Range<u8>, (): ()) {}",
        ] {
            assert!(findings(text).is_empty(), "{text}");
        }
    }
}
