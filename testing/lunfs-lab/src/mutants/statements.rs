//! Mutations of statements: deletion, reordering, dropped guards and ignored errors.

use std::ops::Range;

use syn::spanned::Spanned as _;
use syn::visit::{self, Visit};
use syn::{BinOp, Block, Expr, Local, Pat, ReturnType, Signature, Stmt, Type};

use super::diagnostics::{is_diagnostic, is_diagnostic_statement};
use super::find::{Finder, range};

impl Finder<'_> {
    /// Returns immediately, or before the tail call.
    pub(super) fn body(&mut self, signature: &Signature, block: &Block) {
        let Some(last) = block.stmts.last() else { return };
        let values = match &signature.output {
            ReturnType::Default => vec!["()".to_owned()],
            ReturnType::Type(_, returned) => values(returned),
        };
        let start = range(&block.brace_token.span.open()).end;
        let whole = self.code(range(last));
        for value in values.iter().filter(|value| **value != whole) {
            let change = format!("replace function with {value}");
            if let Some(id) = self.point(signature.ident.span(), &change, true) {
                let text = format!("if crate::switch::on({id}) {{ return {value}; }}");
                self.edits.open(start, id, text);
            }
        }
        let Stmt::Expr(last, None) = last else { return };
        if values == ["true", "false"] {
            self.condition(last, true);
        }
        let ([value], true) = (&values[..], block.stmts.len() > 1 && is_action(last)) else {
            return;
        };
        if ["()", "Ok(())"].contains(&value.as_str()) && !whole.starts_with("Ok") {
            let change = format!("delete {}", self.short(range(last)));
            if let Some(id) = self.point(last.span(), &change, true) {
                let text = format!("if crate::switch::on({id}) {{ return {value}; }} ");
                self.edits.before(range(last).start, id, text);
            }
        }
    }

    /// Mutates each statement and each adjacent pair.
    pub(super) fn statements(&mut self, statements: &[Stmt]) {
        for (i, statement) in statements.iter().enumerate() {
            if let Some(next) = statements.get(i + 1) {
                self.swap(statement, next);
            }
            match statement {
                Stmt::Local(local) => {
                    self.reread(local, &statements[i + 1..]);
                    self.guard(local);
                    self.let_else(local);
                }
                Stmt::Expr(e, end) => self.delete(statement, e, end.is_some()),
                Stmt::Item(_) | Stmt::Macro(_) => {}
            }
        }
    }

    fn delete(&mut self, statement: &Stmt, e: &Expr, has_semicolon: bool) {
        let change = format!("delete {}", self.short(range(statement)));
        if let Expr::ForLoop(each) = e
            && !each.body.stmts.iter().all(is_diagnostic_statement)
        {
            let change = format!("delete loop {}", self.short(range(statement)));
            let id = self.point(statement.span(), &change, true);
            self.enter(&each.body, id);
            if let Some(id) = id {
                let open = format!("if !crate::switch::peek({id}) {{ ");
                self.edits.wrap(&range(statement), id, open, " }");
            }
        }
        if !(has_semicolon && is_action(e)) {
            return;
        }
        if let Some(id) = self.point(statement.span(), &change, true) {
            let open = format!("if !crate::switch::on({id}) {{ ");
            self.edits.wrap(&range(statement), id, open, " }");
        }
        let Expr::Try(tried) = e else { return };
        let change = format!("ignore the error of {}", self.short(range(&tried.expr)));
        if let Some(id) = self.point(statement.span(), &change, true) {
            let open = format!("crate::switch::ignored({id}, ");
            self.edits.wrap(&range(&tried.expr), id, open, ")");
        }
    }

    /// Swaps two statements if one of them awaits.
    fn swap(&mut self, first: &Stmt, second: &Stmt) {
        let waits = |code: &str| code.contains(". await");
        let (code, next) = (self.code(range(first)), self.code(range(second)));
        let uses = bound(first).iter().any(|name| next.split(' ').any(|word| word == name));
        if matches!(first, Stmt::Item(_) | Stmt::Macro(_))
            || is_diagnostic_statement(first)
            || uses
            || !(waits(&code) || waits(&next))
        {
            return;
        }
        let change = format!("run {} before the statement above", self.short(range(second)));
        match second {
            Stmt::Expr(e, Some(_)) if is_action(e) => {
                let Some(id) = self.point(second.span(), &change, true) else { return };
                let early = format!("if crate::switch::on({id}) {{ {next} }} ");
                self.edits.before(range(first).start, id, early);
                let open = format!("if !crate::switch::peek({id}) {{ ");
                self.edits.wrap(&range(second), id, open, " }");
            }
            Stmt::Local(local) if waits(&code) && is_name(&local.pat) => {
                let Some(value) = read(local) else { return };
                let Some(id) = self.point(second.span(), &change, true) else { return };
                let early = self.code(range(value));
                let early = format!(
                    "let early_{id} = \
                     if crate::switch::on({id}) {{ Some({early}) }} else {{ None }}; "
                );
                self.edits.before(range(first).start, id, early);
                let open = format!("match early_{id} {{ Some(early) => early, None => ");
                self.edits.wrap(&range(value), id, open, " }");
            }
            _ => {}
        }
    }

    /// Reads a value again where it is used after a wait.
    fn reread(&mut self, local: &Local, rest: &[Stmt]) {
        let (Pat::Ident(name), Some(value)) = (&local.pat, read(local)) else { return };
        // After `cell.set(name)` the current value is in the cell.
        let stored = rest.first().map(|next| self.code(range(next))).unwrap_or_default();
        let value = match stored.strip_suffix(&format!(". set ({}) ;", name.ident)) {
            Some(cell) => format!("{cell}.get()"),
            None => self.code(range(value)),
        };
        if name.mutability.is_some() || value.contains(". await") || value.contains('?') {
            return;
        }
        let mut uses = Uses { name: name.ident.to_string(), ..Uses::default() };
        rest.iter().for_each(|statement| uses.visit_stmt(statement));
        if uses.found.is_empty() {
            return;
        }
        let change = format!("read {} again after the wait", name.ident);
        let Some(id) = self.point(local.span(), &change, true) else { return };
        for span in &uses.found {
            let open = format!("(if crate::switch::on({id}) {{ {value} }} else {{ ");
            self.edits.wrap(span, id, open, " })");
        }
    }

    /// Ends a loop over results after one arm of its `match`, so that one result hides the rest.
    pub(super) fn early_exits(&mut self, body: &Block) {
        let Some(Stmt::Expr(Expr::Match(last), _)) = body.stmts.last() else { return };
        for arm in last.arms.iter().filter(|arm| is_action(&arm.body)) {
            let change = format!("leave the loop after match arm {}", self.short(range(&arm.pat)));
            if let Some(id) = self.point(arm.pat.span(), &change, true) {
                let close = format!("; if crate::switch::on({id}) {{ break; }} }}");
                self.edits.wrap(&range(&arm.body), id, "{ ".into(), close);
            }
        }
    }

    /// Adds a coverage point to the `else` of a `let`.
    fn let_else(&mut self, local: &Local) {
        let diverge = local.init.as_ref().and_then(|init| init.diverge.as_ref());
        if let Some((_, other)) = diverge
            && let Expr::Block(block) = &**other
            && !is_diagnostic(other)
        {
            let change = format!("{} never fails to match", self.short(range(&local.pat)));
            let id = self.point(local.span(), &change, false);
            self.enter(&block.block, id);
        }
    }

    /// Skips the acquisition of a guard.
    fn guard(&mut self, local: &Local) {
        let (Pat::Ident(name), Some(init)) = (&local.pat, &local.init) else { return };
        if !name.ident.to_string().starts_with('_') {
            return;
        }
        let change = format!("do not hold {}", name.ident);
        if let Some(id) = self.point(local.span(), &change, true) {
            let open = format!("if crate::switch::on({id}) {{ None }} else {{ Some(");
            self.edits.wrap(&range(&init.expr), id, open, ") }");
        }
    }
}

/// Replacement values for a return type.
fn values(returned: &Type) -> Vec<String> {
    let path = match returned {
        Type::Tuple(tuple) if tuple.elems.is_empty() => return vec!["()".into()],
        Type::Path(path) => path,
        _ => return Vec::new(),
    };
    let Some(last) = path.path.segments.last() else { return Vec::new() };
    let fixed: &[&str] = match last.ident.to_string().as_str() {
        "bool" => &["true", "false"],
        "u8" | "u16" | "u32" | "u64" | "usize" => &["0", "1"],
        "Option" => &["None"],
        "Vec" => &["Vec::new()"],
        "Result" => {
            let syn::PathArguments::AngleBracketed(list) = &last.arguments else {
                return Vec::new();
            };
            let Some(syn::GenericArgument::Type(inner)) = list.args.first() else {
                return Vec::new();
            };
            return values(inner).into_iter().map(|value| format!("Ok({value})")).collect();
        }
        _ => &[],
    };
    fixed.iter().map(|value| (*value).to_owned()).collect()
}

/// Whether an expression is evaluated for its side effect.
fn is_action(e: &Expr) -> bool {
    match e {
        Expr::MethodCall(_) => !is_diagnostic(e),
        Expr::Call(_) | Expr::Assign(_) => true,
        Expr::Binary(b) => is_assignment(&b.op),
        Expr::Try(_) => true,
        Expr::Await(_) => true,
        _ => false,
    }
}

/// Whether an expression contains `.await`.
pub(super) fn awaits(e: &Expr) -> bool {
    let mut uses = Uses::default();
    uses.visit_expr(e);
    uses.has_waited
}

fn is_assignment(op: &BinOp) -> bool {
    matches!(
        op,
        BinOp::AddAssign(_)
            | BinOp::SubAssign(_)
            | BinOp::MulAssign(_)
            | BinOp::DivAssign(_)
            | BinOp::RemAssign(_)
            | BinOp::BitXorAssign(_)
            | BinOp::BitAndAssign(_)
            | BinOp::BitOrAssign(_)
            | BinOp::ShlAssign(_)
            | BinOp::ShrAssign(_)
    )
}

fn is_name(pattern: &Pat) -> bool {
    matches!(pattern, Pat::Ident(name) if name.subpat.is_none())
}

/// The names that a statement binds.
fn bound(statement: &Stmt) -> Vec<String> {
    let Stmt::Local(local) = statement else { return Vec::new() };
    let mut names = Names(Vec::new());
    names.visit_pat(&local.pat);
    names.0
}

struct Names(Vec<String>);

impl<'ast> Visit<'ast> for Names {
    fn visit_pat_ident(&mut self, pattern: &'ast syn::PatIdent) {
        self.0.push(pattern.ident.to_string());
    }
}

/// The initialiser of a variable, if it calls a method.
fn read(local: &Local) -> Option<&Expr> {
    let init = local.init.as_ref().filter(|init| init.diverge.is_none())?;
    let mut calls = Calls(false);
    calls.visit_expr(&init.expr);
    calls.0.then_some(&*init.expr)
}

/// Finds a method call outside closures.
struct Calls(bool);

impl<'ast> Visit<'ast> for Calls {
    fn visit_expr_method_call(&mut self, _: &'ast syn::ExprMethodCall) {
        self.0 = true;
    }
    fn visit_expr_closure(&mut self, _: &'ast syn::ExprClosure) {}
}

/// Finds the uses of a name after an await.
#[derive(Default)]
struct Uses {
    name: String,
    has_waited: bool,
    is_shadowed: bool,
    found: Vec<Range<usize>>,
}

impl<'ast> Visit<'ast> for Uses {
    fn visit_expr_await(&mut self, e: &'ast syn::ExprAwait) {
        visit::visit_expr_await(self, e);
        self.has_waited = true;
    }

    fn visit_expr_path(&mut self, e: &'ast syn::ExprPath) {
        if self.has_waited && !self.is_shadowed && e.path.is_ident(&self.name) {
            self.found.push(range(e));
        }
    }

    fn visit_pat_ident(&mut self, pattern: &'ast syn::PatIdent) {
        self.is_shadowed |= pattern.ident == self.name;
    }

    fn visit_field_value(&mut self, field: &'ast syn::FieldValue) {
        // The shorthand `Type { name }` cannot hold an expression.
        if field.colon_token.is_some() {
            visit::visit_field_value(self, field);
        }
    }
}
