//! Recognises code that only logs, counts or asserts. No other code is exempt from mutation.
//!
//! The arguments of macros, and with them message texts, are never parsed.

use syn::{Block, Expr, Macro, Stmt};

const MACROS: &[&str] = &["trace", "debug", "info", "warn", "error", "panic", "unreachable"];

/// Whether an expression has no effect but on the log, a counter or an assertion.
pub fn is_diagnostic(e: &Expr) -> bool {
    match e {
        Expr::Macro(e) => is_diagnostic_macro(&e.mac),
        // `Iterator::count` has no argument.
        Expr::MethodCall(call) => call.method == "count" && !call.args.is_empty(),
        Expr::Block(e) => is_diagnostic_block(&e.block),
        Expr::If(e) => {
            is_diagnostic_block(&e.then_branch)
                && e.else_branch.as_ref().is_none_or(|(_, other)| is_diagnostic(other))
                && !super::statements::awaits(&e.cond)
        }
        _ => false,
    }
}

/// Whether a block has statements, all of them diagnostic.
pub fn is_diagnostic_block(block: &Block) -> bool {
    !block.stmts.is_empty() && block.stmts.iter().all(is_diagnostic_statement)
}

/// See [`is_diagnostic`].
pub fn is_diagnostic_statement(statement: &Stmt) -> bool {
    match statement {
        Stmt::Macro(statement) => is_diagnostic_macro(&statement.mac),
        Stmt::Expr(e, _) => is_diagnostic(e),
        Stmt::Local(_) | Stmt::Item(_) => false,
    }
}

fn is_diagnostic_macro(call: &Macro) -> bool {
    let name = call.path.segments.last().map(|last| last.ident.to_string()).unwrap_or_default();
    MACROS.contains(&name.as_str()) || name.contains("assert")
}
