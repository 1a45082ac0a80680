//! Generates the mutations of a source file, each with a run-time switch.
//!
//! | code | mutation |
//! |---|---|
//! | function | returns `true`, `0`, `None`, `Ok(())` or similar, by its type |
//! | each operand of a condition | `true`, `false` |
//! | `<` `<=` `>` `>=`, arithmetic, `min`, `max` | a related operator |
//! | match arm before `_` | deleted |
//! | arm of a `match` that ends a loop body | also leaves the loop |
//! | `true`, `false` | negated |
//! | statement, loop, tail call | deleted |
//! | two statements, one of which awaits | swapped |
//! | value read before an await | read again after it |
//! | guard (`let _guard = ..`) | not acquired |
//! | `..?;` | error ignored |
//!
//! Other match arms and failed pattern matches get points that only record coverage.

use std::collections::HashSet;
use std::ops::Range;
use std::str::FromStr as _;

use anyhow::{Context, Result};
use proc_macro2::{Span, TokenStream};
use syn::spanned::Spanned as _;
use syn::visit::{self, Visit};
use syn::{Attribute, BinOp, Block, Expr, ImplItemFn, ItemFn, Lit, Pat, Signature, Stmt, UnOp};

use super::diagnostics::{is_diagnostic, is_diagnostic_block};
use super::rewrite::{Edits, Id};

/// Methods whose closures are conditions.
const PREDICATES: &[&str] = &[
    "filter",
    "any",
    "all",
    "retain",
    "take_while",
    "skip_while",
    "find",
    "position",
    "is_some_and",
    "is_none_or",
    "is_ok_and",
    "partition_point",
];
/// Maximum length of source text quoted in a description.
const TEXT_MAX: usize = 60;

/// A mutation, or a location that only records coverage.
#[derive(Clone, Debug)]
pub struct Point {
    pub id: Id,
    pub file: String,
    pub line: usize,
    pub column: usize,
    pub change: String,
    pub function: String,
    /// False if the point only records coverage.
    pub mutates: bool,
    /// Distinguishes points of one file that have the same description.
    occurrence: usize,
}

impl Point {
    pub fn description(&self) -> String {
        format!("{} in {}", self.change, self.function)
    }

    /// The id, then a name in the style of cargo-mutants.
    pub fn name(&self) -> String {
        format!("#{} {}:{}:{}: {}", self.id, self.file, self.line, self.column, self.description())
    }

    /// Identifies the point across edits of other functions.
    pub fn key(&self) -> String {
        format!("{}: {} #{}", self.file, self.description(), self.occurrence)
    }
}

/// Returns all points of a file, numbered from `first`, and adds the switches of the selected ones
/// to `edits`.
pub fn find(
    file: &str,
    text: &str,
    first: Id,
    is_selected: &dyn Fn(Id) -> bool,
    edits: &mut Edits,
) -> Result<Vec<Point>> {
    let tree = syn::parse_file(text).with_context(|| format!("cannot parse {file}"))?;
    let mut finder = Finder {
        file,
        text,
        first,
        is_selected,
        scope: Vec::new(),
        conditions: HashSet::new(),
        points: Vec::new(),
        edits,
    };
    finder.visit_file(&tree);
    Ok(finder.points)
}

pub(super) struct Finder<'a> {
    file: &'a str,
    text: &'a str,
    first: Id,
    is_selected: &'a dyn Fn(Id) -> bool,
    /// The enclosing type and functions.
    scope: Vec<String>,
    /// Byte ranges of the conditions already visited.
    conditions: HashSet<(usize, usize)>,
    points: Vec<Point>,
    pub(super) edits: &'a mut Edits,
}

pub(super) fn range(of: &impl syn::spanned::Spanned) -> Range<usize> {
    of.span().byte_range()
}

impl Finder<'_> {
    /// Adds a point. Returns its id if it needs a switch.
    pub(super) fn point(&mut self, span: Span, change: &str, mutates: bool) -> Option<Id> {
        let start = span.start();
        let id = self.first + Id::try_from(self.points.len()).expect("ids fit");
        let function = self.scope.join("::");
        let same = self.points.iter().filter(|p| p.change == change && p.function == function);
        self.points.push(Point {
            id,
            file: self.file.to_owned(),
            line: start.line,
            column: start.column + 1,
            occurrence: same.count(),
            change: change.to_owned(),
            function,
            mutates,
        });
        (self.is_selected)(id).then_some(id)
    }

    /// The text of a range in one line, without comments.
    pub(super) fn code(&self, range: Range<usize>) -> String {
        let text = &self.text[range];
        TokenStream::from_str(text).map_or_else(|_| text.to_owned(), |tokens| tokens.to_string())
    }

    /// The text of a range, short enough for a name.
    pub(super) fn short(&self, range: Range<usize>) -> String {
        let lines = self.text[range].lines().filter_map(|line| line.split("//").next());
        let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
        let text = words.join(" ");
        match text.char_indices().nth(TEXT_MAX) {
            Some((end, _)) => format!("`{}..`", &text[..end]),
            None => format!("`{text}`"),
        }
    }

    /// Mutates each operand of a condition.
    pub(super) fn condition(&mut self, e: &Expr, may_be_true: bool) {
        match e {
            Expr::Paren(inner) => self.condition(&inner.expr, may_be_true),
            Expr::Binary(b) if matches!(b.op, BinOp::And(_) | BinOp::Or(_)) => {
                self.condition(&b.left, may_be_true);
                self.condition(&b.right, may_be_true);
            }
            Expr::Unary(u) if matches!(u.op, UnOp::Not(_)) && is_logical(&u.expr) => {
                self.condition(&u.expr, true);
            }
            Expr::Let(_) | Expr::Lit(_) | Expr::Match(_) | Expr::If(_) | Expr::Block(_) => {}
            _ => {
                let span = range(e);
                if !self.conditions.insert((span.start, span.end)) {
                    return;
                }
                let text = self.short(span.clone());
                let mut to = |value: &str| {
                    self.point(e.span(), &format!("replace {text} with {value}"), true)
                };
                let to_true = if may_be_true { to("true") } else { None };
                let to_false = to("false");
                let (t, f) = (to_true.unwrap_or(0), to_false.unwrap_or(0));
                if t + f > 0 {
                    let open = format!("crate::switch::condition({t}, {f}, ");
                    self.edits.wrap(&span, t.max(f), open, ")");
                }
            }
        }
    }

    /// Records entry into a block.
    pub(super) fn enter(&mut self, block: &Block, point: Option<Id>) {
        if let Some(id) = point {
            let at = range(&block.brace_token.span.open()).end;
            self.edits.open(at, id, format!("crate::switch::at({id});"));
        }
    }

    /// A condition with patterns can only be false as a whole.
    fn patterns(&mut self, condition: &Expr, then: &Block) {
        let change = format!("replace {} with false", self.short(range(condition)));
        let id = self.point(condition.span(), &change, true);
        if let Some(id) = id {
            let at = range(condition).start;
            self.edits.open(at, id, format!("!crate::switch::peek({id}) && "));
        }
        self.enter(then, id);
    }

    fn branch(&mut self, e: &syn::ExprIf) {
        if has_let(&e.cond) {
            self.patterns(&e.cond, &e.then_branch);
            let change = format!("{} never fails to match", self.short(range(&e.cond)));
            match &e.else_branch {
                None => {
                    if let Some(id) = self.point(e.span(), &change, false) {
                        let note = format!(" else {{ crate::switch::at({id}); }}");
                        self.edits.close(range(e).end, id, note);
                    }
                }
                Some((_, other)) => {
                    if let Expr::Block(other) = &**other {
                        let id = self.point(e.span(), &change, false);
                        self.enter(&other.block, id);
                    }
                }
            }
        }
        self.condition(&e.cond, true);
    }

    fn arms(&mut self, e: &syn::ExprMatch) {
        let has_wildcard =
            e.arms.last().is_some_and(|arm| matches!(arm.pat, Pat::Wild(_)) && arm.guard.is_none());
        for (i, arm) in e.arms.iter().enumerate() {
            if let Some((_, guard)) = &arm.guard {
                // Its body is reached where the guard was true.
                self.condition(guard, true);
                continue;
            }
            if matches!(&*arm.body, Expr::Macro(body) if body.mac.path.is_ident("unreachable")) {
                continue;
            }
            let mutates = has_wildcard && i + 1 < e.arms.len();
            let change = format!("delete match arm {}", self.short(range(&arm.pat)));
            let Some(id) = self.point(arm.pat.span(), &change, mutates) else { continue };
            if mutates {
                self.edits.close(
                    range(&arm.pat).end,
                    id,
                    format!(" if !crate::switch::peek({id})"),
                );
            }
            match &*arm.body {
                Expr::Block(body) if body.label.is_none() => self.enter(&body.block, Some(id)),
                body => {
                    let open = format!("{{ crate::switch::at({id}); ");
                    self.edits.wrap(&range(body), id, open, " }");
                }
            }
        }
    }

    fn operator(&mut self, e: &syn::ExprBinary) {
        let Some((old, new)) = replacement(&e.op) else { return };
        let change = format!("replace {old} with {new}");
        let Some(id) = self.point(e.op.span(), &change, true) else { return };
        let (open, end, value) = if matches!(old, "<" | "<=" | ">" | ">=") {
            let value = format!("crate::switch::either({id}, *a {old} *b, *a {new} *b)");
            ("(match (&(", ")) { (a, b) => ", value)
        } else {
            let value = format!("if crate::switch::on({id}) {{ a {new} b }} else {{ a {old} b }}");
            ("(match ((", ")) { (a, b) => ", value)
        };
        let between = if open.contains('&') { "), &(" } else { "), (" };
        self.edits.wrap(&range(e), id, open.into(), format!("{end}{value} }})"));
        self.edits.replace(range(&e.op), id, between);
    }

    fn min_max(&mut self, e: &syn::ExprMethodCall) {
        let (old, new) = match e.method.to_string().as_str() {
            "min" => ("min", "max"),
            "max" => ("max", "min"),
            _ => return,
        };
        let (1, Some(other)) = (e.args.len(), e.args.first()) else { return };
        let change = format!("replace {old} with {new}");
        let Some(id) = self.point(e.method.span(), &change, true) else { return };
        let (whole, left, right) = (range(e), range(&e.receiver), range(other));
        self.edits.wrap(&whole, id, "(match (".into(), "");
        self.edits.replace(left.end..right.start, id, ", ");
        let choice = format!(
            ") {{ (a, b) => if crate::switch::on({id}) {{ a.{new}(b) }} else {{ a.{old}(b) }} }})"
        );
        self.edits.replace(right.end..whole.end, id, choice);
    }

    fn literal(&mut self, e: &syn::ExprLit) {
        let Lit::Bool(value) = &e.lit else { return };
        let change = format!("replace {} with {}", value.value, !value.value);
        let Some(id) = self.point(e.span(), &change, true) else { return };
        let (t, f) = if value.value { (0, id) } else { (id, 0) };
        self.edits.wrap(&range(e), id, format!("crate::switch::condition({t}, {f}, "), ")");
    }

    fn function(&mut self, signature: &Signature, block: &Block) {
        if signature.constness.is_some() || signature.ident == "fmt" || is_diagnostic_block(block) {
            return;
        }
        self.scope.push(signature.ident.to_string());
        self.body(signature, block);
        self.visit_block(block);
        self.scope.pop();
    }

    fn implementation(&mut self, name: String, visit: impl FnOnce(&mut Self)) {
        self.scope.push(name);
        visit(self);
        self.scope.pop();
    }
}

/// An operator and its replacement.
fn replacement(op: &BinOp) -> Option<(&'static str, &'static str)> {
    Some(match op {
        BinOp::Lt(_) => ("<", "<="),
        BinOp::Le(_) => ("<=", "<"),
        BinOp::Gt(_) => (">", ">="),
        BinOp::Ge(_) => (">=", ">"),
        BinOp::Add(_) => ("+", "-"),
        BinOp::Sub(_) => ("-", "+"),
        BinOp::Mul(_) => ("*", "+"),
        BinOp::Div(_) => ("/", "*"),
        BinOp::Rem(_) => ("%", "/"),
        BinOp::BitAnd(_) => ("&", "|"),
        BinOp::BitOr(_) => ("|", "&"),
        BinOp::Shl(_) => ("<<", ">>"),
        BinOp::Shr(_) => (">>", "<<"),
        _ => return None,
    })
}

fn is_logical(e: &Expr) -> bool {
    match e {
        Expr::Paren(inner) => is_logical(&inner.expr),
        Expr::Binary(b) => matches!(b.op, BinOp::And(_) | BinOp::Or(_)),
        _ => false,
    }
}

fn has_let(e: &Expr) -> bool {
    match e {
        Expr::Let(_) => true,
        Expr::Binary(b) => has_let(&b.left) || has_let(&b.right),
        _ => false,
    }
}

/// Whether an expression is boolean in any context.
fn is_condition(e: &Expr) -> bool {
    match e {
        Expr::Binary(b) => matches!(
            b.op,
            BinOp::And(_)
                | BinOp::Or(_)
                | BinOp::Eq(_)
                | BinOp::Ne(_)
                | BinOp::Lt(_)
                | BinOp::Le(_)
                | BinOp::Gt(_)
                | BinOp::Ge(_)
        ),
        Expr::Macro(m) => m.mac.path.is_ident("matches"),
        _ => false,
    }
}

pub(super) fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|a| {
        a.path().is_ident("test")
            || matches!(&a.meta, syn::Meta::List(list)
            if list.path.is_ident("cfg") && list.tokens.to_string().contains("test"))
    })
}

/// The expression that a closure returns.
fn closure_result(closure: &Expr) -> Option<&Expr> {
    let Expr::Closure(closure) = closure else { return None };
    match &*closure.body {
        Expr::Block(body) => match body.block.stmts.last() {
            Some(Stmt::Expr(last, None)) => Some(last),
            _ => None,
        },
        body => Some(body),
    }
}

impl<'ast> Visit<'ast> for Finder<'_> {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !is_test(&item.attrs) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_impl(&mut self, item: &'ast syn::ItemImpl) {
        let name = match &*item.self_ty {
            syn::Type::Path(path) => path.path.segments.last().map(|s| s.ident.to_string()),
            _ => None,
        };
        self.implementation(name.unwrap_or_default(), |me| visit::visit_item_impl(me, item));
    }

    fn visit_item_trait(&mut self, item: &'ast syn::ItemTrait) {
        self.implementation(item.ident.to_string(), |me| visit::visit_item_trait(me, item));
    }

    fn visit_item_fn(&mut self, item: &'ast ItemFn) {
        if !is_test(&item.attrs) {
            self.function(&item.sig, &item.block);
        }
    }

    fn visit_impl_item_fn(&mut self, item: &'ast ImplItemFn) {
        if !is_test(&item.attrs) {
            self.function(&item.sig, &item.block);
        }
    }

    fn visit_trait_item_fn(&mut self, item: &'ast syn::TraitItemFn) {
        if let Some(block) = &item.default {
            self.function(&item.sig, block);
        }
    }

    fn visit_block(&mut self, block: &'ast Block) {
        self.statements(&block.stmts);
        visit::visit_block(self, block);
    }

    fn visit_expr(&mut self, e: &'ast Expr) {
        match e {
            e if is_diagnostic(e) => return,
            Expr::ForLoop(e) => self.early_exits(&e.body),
            Expr::If(e) => self.branch(e),
            Expr::Match(e) => self.arms(e),
            Expr::While(e) if has_let(&e.cond) => self.patterns(&e.cond, &e.body),
            // `while true` would merely hang.
            Expr::While(e) => self.condition(&e.cond, false),
            Expr::Lit(e) => self.literal(e),
            Expr::MethodCall(call) => {
                self.min_max(call);
                if PREDICATES.iter().any(|name| call.method == name)
                    && let Some(closure_result) = call.args.last().and_then(closure_result)
                {
                    self.condition(closure_result, true);
                }
            }
            e if is_condition(e) => self.condition(e, true),
            _ => {}
        }
        if let Expr::Binary(e) = e {
            self.operator(e);
        }
        visit::visit_expr(self, e);
    }

    fn visit_expr_repeat(&mut self, e: &'ast syn::ExprRepeat) {
        self.visit_expr(&e.expr);
    }

    // A run-time switch cannot occur in a constant context.
    fn visit_item_const(&mut self, _: &'ast syn::ItemConst) {}
    fn visit_item_static(&mut self, _: &'ast syn::ItemStatic) {}
    fn visit_impl_item_const(&mut self, _: &'ast syn::ImplItemConst) {}
    fn visit_trait_item_const(&mut self, _: &'ast syn::TraitItemConst) {}
    fn visit_item_enum(&mut self, _: &'ast syn::ItemEnum) {}
    fn visit_expr_const(&mut self, _: &'ast syn::ExprConst) {}
    fn visit_type(&mut self, _: &'ast syn::Type) {}
    fn visit_pat(&mut self, _: &'ast Pat) {}
    fn visit_path(&mut self, _: &'ast syn::Path) {}
    fn visit_attribute(&mut self, _: &'ast Attribute) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<String> {
        let mut edits = Edits::default();
        let points = find("f.rs", text, 1, &|_| true, &mut edits).expect("parses");
        let new = edits.apply(text).text;
        syn::parse_file(&new).unwrap_or_else(|e| panic!("{e}:\n{new}"));
        assert_eq!(new.lines().count(), text.lines().count(), "no line moves");
        points.iter().filter(|point| point.mutates).map(Point::description).collect()
    }

    #[test]
    fn operands_and_operators_of_a_condition_are_mutated() {
        let text = "fn f(a: u8, b: u8) {\n    if a <= b && !done() {\n        g();\n    }\n}\n";
        let expected = [
            "replace function with () in f",
            "replace `a <= b` with true in f",
            "replace `a <= b` with false in f",
            "replace `!done()` with true in f",
            "replace `!done()` with false in f",
            "replace <= with < in f",
            "delete `g();` in f",
        ];
        assert_eq!(names(text), expected);
    }

    #[test]
    fn logging_counters_and_assertions_are_not_mutated() {
        let text = "fn f() -> T { if a < b { warn!(); } d.count(|c| c.n += 1 + 1); assert!(a); t }";
        assert_eq!(names(text), [""; 0]);
    }

    #[test]
    fn one_error_can_hide_a_later_one() {
        let text = "fn f() { for r in all { match r { Read(e) => seen = e, Write => return } } }";
        assert!(names(text).contains(&"leave the loop after match arm `Read(e)` in f".to_owned()));
    }

    /// Both lose synced data: sampling the flush number before a write has completed, and
    /// sampling it again when a flush completes.
    #[test]
    fn reads_move_across_an_await() {
        let text = "impl Io {\n    async fn f(&self) {\n        for job in jobs { job.await; }\n\
                    let begun = self.begun();\n        self.flush().await;\n        \
                    self.ended.set(begun);\n    }\n}\n";
        let names = names(text);
        let has = |name: &str| names.iter().any(|found| found == name);
        let early = "run `let begun = self.begun();` before the statement above in Io::f";
        assert!(has(early), "{names:#?}");
        assert!(has("read begun again after the wait in Io::f"), "{names:#?}");
        assert!(has("delete `self.flush().await;` in Io::f"), "{names:#?}");
    }

    #[test]
    fn guards_errors_arms_and_tail_calls_are_mutated_but_not_constants_or_tests() {
        let text = "const A: bool = 1 < 2;\nasync fn f() -> Result<()> {\n    \
                    let _guard = lock().await;\n    write().await?;\n    \
                    match x { 1 => g(true), _ => {} }\n    flush().await\n}\n\
                    #[cfg(test)]\nmod tests { fn g() { h(); } }\n";
        let expected = [
            "replace function with Ok(()) in f",
            "delete `flush().await` in f",
            "run `write().await?;` before the statement above in f",
            "do not hold _guard in f",
            "delete `write().await?;` in f",
            "ignore the error of `write().await` in f",
            "delete match arm `1` in f",
            "replace true with false in f",
        ];
        assert_eq!(names(text), expected);
    }
}
