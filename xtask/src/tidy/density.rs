//! Finds the packed code that Clippy has no lint for. Tests are exempt.

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Block, Expr, GenericArgument, Pat, PathArguments, Type};

/// A paragraph is too long if it exceeds both of these. One long `match` or table is fine.
const MAX_PARAGRAPH_LINES: usize = 30;
const MAX_PARAGRAPH_STATEMENTS: usize = 8;

/// Returns the findings in the Rust file `name`.
pub(super) fn check(name: &str, text: &str) -> Vec<String> {
    let is_test = name.ends_with("tests.rs") || name.contains("/tests/") || name.contains("/benches/");
    if is_test {
        return Vec::new();
    }
    let file = match syn::parse_file(text) {
        Ok(file) => file,
        Err(error) => return vec![format!("{name}: {error}")],
    };

    let mut checker = Checker { name, lines: text.lines().collect(), findings: Vec::new() };
    checker.visit_file(&file);
    checker.findings
}

struct Checker<'a> {
    name: &'a str,
    lines: Vec<&'a str>,
    findings: Vec<String>,
}

impl Checker<'_> {
    fn report(&mut self, node: &impl Spanned, advice: &str) {
        self.findings.push(format!("{}:{}: {advice}", self.name, node.span().start().line));
    }

    fn has_long_paragraph(&self, block: &Block) -> bool {
        if block.stmts.len() <= MAX_PARAGRAPH_STATEMENTS {
            return false;
        }
        let statement_lines: Vec<_> =
            block.stmts.iter().map(|statement| statement.span().start().line).collect();

        let braces = block.brace_token.span;
        let body: Vec<_> = (braces.open().start().line + 1..braces.close().start().line).collect();
        body.split(|line| self.lines[line - 1].is_empty()).any(|paragraph| {
            let statements = paragraph.iter().filter(|line| statement_lines.contains(line)).count();
            paragraph.len() > MAX_PARAGRAPH_LINES && statements > MAX_PARAGRAPH_STATEMENTS
        })
    }
}

impl<'ast> Visit<'ast> for Checker<'_> {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        if !module.attrs.iter().any(is_cfg_test) {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_block(&mut self, block: &'ast Block) {
        if self.has_long_paragraph(block) {
            self.report(block, "separate the steps of this block with blank lines");
        }
        visit::visit_block(self, block);
    }

    fn visit_local(&mut self, local: &'ast syn::Local) {
        let pattern = if let Pat::Type(typed) = &local.pat { &*typed.pat } else { &local.pat };
        // With `else`, the tuple tests several values at once.
        if let Some(init) = &local.init
            && init.diverge.is_none()
            && matches!((pattern, &*init.expr), (Pat::Tuple(_), Expr::Tuple(_)))
        {
            self.report(local, "bind one name per statement");
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &'ast syn::ExprAssign) {
        if matches!((&*assignment.left, &*assignment.right), (Expr::Tuple(_), Expr::Tuple(_))) {
            self.report(assignment, "assign one value per statement");
        }
        visit::visit_expr_assign(self, assignment);
    }

    fn visit_expr_method_call(&mut self, call: &'ast syn::ExprMethodCall) {
        if call.method == "filter"
            && let Some(Expr::Closure(predicate)) = call.args.first()
            && predicate.inputs.len() == 1
            && matches!(predicate.inputs.first(), Some(Pat::Wild(_)))
        {
            self.report(&call.method, "this filter ignores its value; write an `if`");
        }
        visit::visit_expr_method_call(self, call);
    }

    fn visit_path_segment(&mut self, segment: &'ast syn::PathSegment) {
        if segment.ident == "Result"
            && let PathArguments::AngleBracketed(generics) = &segment.arguments
            && let Some(GenericArgument::Type(error)) = generics.args.get(1)
            && is_text(error)
        {
            self.report(segment, "give the error a type");
        }
        visit::visit_path_segment(self, segment);
    }
}

pub(super) fn is_cfg_test(attribute: &Attribute) -> bool {
    attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Ident>().is_ok_and(|name| name == "test")
}

fn is_text(kind: &Type) -> bool {
    match kind {
        Type::Path(path) => path.path.is_ident("String") || path.path.is_ident("str"),
        Type::Reference(reference) => is_text(&reference.elem),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(body: &str) -> usize {
        check("a.rs", &format!("fn f() {{\n{body}\n}}")).len()
    }

    #[test]
    fn reports_packed_code_but_not_its_plain_form() {
        let steps = "step();\n".repeat(20);
        for (packed, plain) in [
            ("let (a, b) = (1, 2);", "let (a, b) = split();"),
            ("let (a, b): (u8, u8) = (1, 2);", "let (Some(a), Some(b)) = (x, y) else { return };"),
            ("(a, b) = (1, 2);", "a = (1, 2);"),
            ("x.filter(|_| enabled);", "x.filter(|x| x.enabled);"),
            ("let x: Result<u8, &str>;", "let x: Result<String, Error>;"),
            (&format!("{steps}{steps}"), &format!("{steps}\n{steps}")),
        ] {
            assert_eq!(findings(packed), 1, "{packed}");
            assert_eq!(findings(plain), 0, "{plain}");
            assert_eq!(findings(&format!("#[cfg(test)] mod tests {{ fn t() {{\n{packed}\n}} }}")), 0);
        }
    }
}
