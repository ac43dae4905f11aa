//! Recursive descent parser for Go templates.
//!
//! An *action* is the text between `{{` and `}}`. The `context` parameters name the enclosing construct in
//! error messages.
//!
//! A *pipeline* is a list of *commands* separated by `|`, and a command is a list of *operands*:
//!
//! ```text
//! {{ $name := .user | printf "%s" }}     a declaration, and two commands with one and two operands
//! ```
//!
//! The *trim markers* `{{- ` and ` -}}` remove the whitespace next to an action.

use std::fmt;

use skald_literals::strings::{quote, to_bytes, unquote};

use super::ast::{Branch, Command, Conditional, Definitions, Node, Operand, Pipeline, Term, Tree};
use crate::budget::{Budget, Meter};
use crate::error::TemplateError;
use crate::functions::Functions;
use crate::number::Number;

/// Parses a template into its root nodes and named definitions. Error messages match Go's.
pub(super) fn parse(name: &str, text: &str, functions: Functions) -> Result<Tree, TemplateError> {
    let mut parser = Parser {
        name,
        text,
        functions,
        offset: 0,
        trim_next: false,
        variables: vec!["$".into()],
        definitions: Definitions::new(),
        loop_depth: 0,
        // Only depth needs a limit: parsing time and memory are bounded by the input size.
        meter: Meter::new(Budget { steps: 0, depth: Budget::MAX_DEPTH, bytes: 0 }),
    };

    let Block { body, end } = parser.parse_list()?;
    match end {
        Terminator::Eof => Ok(Tree { root: body, definitions: parser.definitions }),
        other => Err(parser.error(format!("unexpected {}", other.name()))),
    }
}

struct Parser<'t> {
    name: &'t str,
    text: &'t str,
    functions: Functions,
    offset: usize,
    /// Whether the last action ended with the trim marker ` -}}`.
    trim_next: bool,
    /// The variables in scope, innermost last.
    variables: Vec<String>,
    definitions: Definitions,
    /// The number of enclosing `range` blocks.
    loop_depth: usize,
    meter: Meter,
}

/// A node list and the token that ended it.
struct Block {
    body: Vec<Node>,
    end: Terminator,
}

/// What encloses a pipeline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Enclosure {
    Action,
    Parens,
}

impl Enclosure {
    fn unclosed_message(self) -> &'static str {
        match self {
            Enclosure::Action => "unclosed action",
            Enclosure::Parens => "unclosed left paren",
        }
    }
}

/// The token that ends a node list.
#[derive(Clone, Copy)]
enum Terminator {
    Eof,
    End,
    /// `{{else`. The rest of the action has not been consumed yet.
    Else,
}

impl Terminator {
    fn name(self) -> &'static str {
        match self {
            Terminator::Eof => "EOF",
            Terminator::End => "{{end}}",
            Terminator::Else => "{{else}}",
        }
    }
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

/// Returns the identifier characters at the start of `text`.
fn leading_word(text: &str) -> &str {
    let end = text.find(|c: char| !(c.is_alphanumeric() || unicode_ident::is_xid_continue(c)));
    &text[..end.unwrap_or(text.len())]
}

impl<'t> Parser<'t> {
    fn error(&self, message: impl fmt::Display) -> TemplateError {
        let line = 1 + self.text[..self.offset.min(self.text.len())].matches('\n').count();
        TemplateError::new(format!("template: {}:{line}: {message}", self.name))
    }

    fn rest(&self) -> &'t str {
        &self.text[self.offset..]
    }

    /// Parses nodes up to EOF, `{{end}}` or `{{else`.
    fn parse_list(&mut self) -> Result<Block, TemplateError> {
        self.enter()?;

        let mut body = vec![];
        let end = loop {
            let open = self.rest().find("{{");
            let text = self.eat_text(open);
            if !text.is_empty() {
                body.push(Node::Text(to_bytes(text)));
            }
            if open.is_none() {
                break Terminator::Eof;
            }

            if self.skip_comment()? {
                continue;
            }
            self.skip_space();
            if let Some(end) = self.parse_action(&mut body)? {
                break end;
            }
        };

        self.meter.leave();
        Ok(Block { body, end })
    }

    /// Consumes the text up to and including the `{{` at `open`, or else up to EOF. Returns the text with the trim
    /// markers on either side applied.
    fn eat_text(&mut self, open: Option<usize>) -> &'t str {
        let rest = self.rest();
        let mut text = &rest[..open.unwrap_or(rest.len())];
        self.offset += text.len();

        if std::mem::take(&mut self.trim_next) {
            text = text.trim_start_matches(is_space);
        }
        if self.eat("{{") && self.rest().strip_prefix('-').is_some_and(|after| after.starts_with(is_space)) {
            self.offset += 1;
            text = text.trim_end_matches(is_space);
        }
        text
    }

    /// Consumes `token`. Returns `false` if it is not next.
    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.rest().starts_with(token);
        if is_next {
            self.offset += token.len();
        }
        is_next
    }

    /// Enters a nesting level. Pair with `self.meter.leave()`.
    fn enter(&mut self) -> Result<(), TemplateError> {
        self.meter.enter().map_err(|_| self.error("template is nested too deeply"))
    }

    /// Skips `/* … */` and the closing delimiter. Returns `false` if there is no comment.
    fn skip_comment(&mut self) -> Result<bool, TemplateError> {
        let trimmed = self.rest().trim_start_matches(is_space);
        if !trimmed.starts_with("/*") {
            return Ok(false);
        }

        self.offset = self.text.len() - trimmed.len();
        let Some(end) = trimmed.find("*/") else { return Err(self.error("unclosed comment")) };
        self.offset += end + 2;
        if !self.eat_close() {
            return Err(self.error("comment ends before closing delimiter"));
        }
        Ok(true)
    }

    fn skip_space(&mut self) {
        let rest = self.rest().trim_start_matches(is_space);
        self.offset = self.text.len() - rest.len();
    }

    /// Consumes `}}` or ` -}}`. Returns `false` if neither is next.
    fn eat_close(&mut self) -> bool {
        if !self.is_at_close() {
            return false;
        }
        self.skip_space();
        self.trim_next |= self.eat("-");
        self.eat("}}")
    }

    fn is_at_close(&self) -> bool {
        let rest = self.rest();
        let trimmed = rest.trim_start_matches(is_space);
        trimmed.starts_with("}}") || (trimmed.len() < rest.len() && trimmed.starts_with("-}}"))
    }

    /// Returns the next word without consuming it.
    fn peek_word(&self) -> &'t str {
        leading_word(self.rest())
    }

    fn eat_word(&mut self) -> &'t str {
        let word = self.peek_word();
        self.offset += word.len();
        word
    }

    /// Parses an action after `{{`. Returns the terminator if the action ends the current node list.
    fn parse_action(&mut self, nodes: &mut Vec<Node>) -> Result<Option<Terminator>, TemplateError> {
        let position = self.offset;
        let word = self.peek_word();
        let is_keyword = matches!(
            word,
            "if" | "with" | "range" | "end" | "else" | "define" | "template" | "block" | "break" | "continue"
        );
        if is_keyword {
            self.offset += word.len();
        }

        match word {
            "end" => {
                self.expect_close("end")?;
                return Ok(Some(Terminator::End));
            }
            "else" => return Ok(Some(Terminator::Else)),
            "if" => nodes.push(Node::If(self.parse_conditional("if")?)),
            "with" => nodes.push(Node::With(self.parse_conditional("with")?)),
            "range" => nodes.push(self.parse_range()?),
            "break" | "continue" => {
                if self.loop_depth == 0 {
                    return Err(self.error(format!("{{{{{word}}}}} outside {{{{range}}}}")));
                }
                self.expect_close(word)?;
                nodes.push(if word == "break" { Node::Break } else { Node::Continue });
            }
            "define" => {
                let name = self.parse_quoted_name("define clause")?;
                self.expect_close("define clause")?;
                self.parse_definition(name, "define clause")?;
            }
            "block" => {
                let name = self.parse_quoted_name("block clause")?;
                let data = Some(self.parse_pipeline("block clause", Enclosure::Action)?);
                self.parse_definition(name.clone(), "block clause")?;
                nodes.push(Node::Template { position, name, data });
            }
            "template" => {
                let name = self.parse_quoted_name("template clause")?;
                let data = if self.eat_close() {
                    None
                } else {
                    Some(self.parse_pipeline("template clause", Enclosure::Action)?)
                };
                nodes.push(Node::Template { position, name, data });
            }
            _ => nodes.push(Node::Action(self.parse_pipeline("command", Enclosure::Action)?)),
        }
        Ok(None)
    }

    fn expect_close(&mut self, context: &str) -> Result<(), TemplateError> {
        if self.eat_close() {
            return Ok(());
        }
        self.skip_space();
        Err(self.unexpected(context))
    }

    fn parse_quoted_name(&mut self, context: &str) -> Result<String, TemplateError> {
        self.skip_space();
        match self.rest().chars().next() {
            Some('"' | '`') => self.parse_string(),
            _ => Err(self.unexpected(context)),
        }
    }

    /// Parses the body of a `define` or `block`. Enclosing variables and loops are not visible inside it.
    fn parse_definition(&mut self, name: String, context: &str) -> Result<(), TemplateError> {
        let variables = std::mem::replace(&mut self.variables, vec!["$".into()]);
        let loop_depth = std::mem::take(&mut self.loop_depth);
        let Block { body, end } = self.parse_list()?;
        self.variables = variables;
        self.loop_depth = loop_depth;

        let Terminator::End = end else {
            return Err(self.error(format!("unexpected {} in {context}", end.name())));
        };
        self.definitions.insert(name, body);
        Ok(())
    }

    /// Parses the branches of an `if` or `with`, and the body of the final `else`. An `else if` chain does
    /// not add nesting depth.
    fn parse_conditional(&mut self, keyword: &'static str) -> Result<Conditional, TemplateError> {
        let scope = self.variables.len();
        let mut branches = vec![];
        let else_body = loop {
            let pipe = self.parse_pipeline(keyword, Enclosure::Action)?;
            let Block { body, end } = self.parse_list()?;
            branches.push(Branch { pipe, body });

            // `{{else if …}}` or `{{else with …}}` starts another branch.
            if let Terminator::Else = end {
                let after = self.rest().trim_start_matches(is_space);
                if leading_word(after) == keyword {
                    self.offset = self.text.len() - after.len() + keyword.len();
                    continue;
                }
            }
            break self.parse_else(end)?;
        };

        self.variables.truncate(scope);
        Ok(Conditional { branches, else_body })
    }

    fn parse_range(&mut self) -> Result<Node, TemplateError> {
        let scope = self.variables.len();
        self.loop_depth += 1;

        let pipe = self.parse_pipeline("range", Enclosure::Action)?;
        let Block { body, end } = self.parse_list()?;
        let else_body = self.parse_else(end)?;

        self.loop_depth -= 1;
        self.variables.truncate(scope);
        Ok(Node::Range(Branch { pipe, body }, else_body))
    }

    /// Parses the `else` body, if the preceding branch ended with `else`.
    fn parse_else(&mut self, end: Terminator) -> Result<Vec<Node>, TemplateError> {
        match end {
            Terminator::End => return Ok(vec![]),
            Terminator::Eof => return Err(self.error("unexpected EOF")),
            Terminator::Else => self.expect_close("else")?,
        }

        let block = self.parse_list()?;
        match block.end {
            Terminator::End => Ok(block.body),
            Terminator::Eof => Err(self.error("unexpected EOF")),
            Terminator::Else => Err(self.error("expected end; found {{else}}")),
        }
    }

    /// Parses a pipeline and the `}}` or `)` that ends it.
    fn parse_pipeline(&mut self, context: &str, enclosure: Enclosure) -> Result<Pipeline, TemplateError> {
        self.skip_space();
        let mut pipe =
            Pipeline { position: self.offset, variables: vec![], is_assignment: false, commands: vec![] };
        self.parse_declarations(&mut pipe, context)?;

        while !self.is_at_end(enclosure) {
            self.skip_space();
            if self.rest().is_empty() {
                return Err(self.error(enclosure.unclosed_message()));
            }
            // `}}` would have ended the loop for an action, so this pipeline is in parentheses.
            if self.is_at_close() {
                return Err(self.error(Enclosure::Parens.unclosed_message()));
            }
            pipe.commands.push(self.parse_command(enclosure)?);
        }
        self.check_pipeline(&pipe, context)?;

        match enclosure {
            Enclosure::Action => {
                self.eat_close();
            }
            Enclosure::Parens => {
                self.skip_space();
                self.eat(")");
            }
        }
        Ok(pipe)
    }

    fn is_at_end(&self, enclosure: Enclosure) -> bool {
        match enclosure {
            Enclosure::Action => self.is_at_close(),
            Enclosure::Parens => self.rest().trim_start_matches(is_space).starts_with(')'),
        }
    }

    /// Parses `$x :=`, `$x =` or `$i, $x :=`, if present.
    fn parse_declarations(&mut self, pipe: &mut Pipeline, context: &str) -> Result<(), TemplateError> {
        let start = self.offset;
        let mut names = vec![];
        loop {
            self.skip_space();
            if !self.eat("$") {
                break;
            }
            names.push(format!("${}", self.eat_word()));
            self.skip_space();

            if self.eat(":=") {
                self.variables.extend(names.iter().cloned());
                pipe.variables = names;
                return Ok(());
            }
            if self.eat("=") {
                if let Some(unknown) = names.iter().find(|n| !self.variables.contains(n)) {
                    return Err(self.error(format!("undefined variable {}", quote(unknown))));
                }
                pipe.variables = names;
                pipe.is_assignment = true;
                return Ok(());
            }

            let may_have_second = context == "range" && names.len() == 1;
            if !may_have_second || !self.eat(",") {
                break;
            }
        }

        // There is no declaration. Rewind, so that any variable is parsed again as an operand.
        self.offset = start;
        Ok(())
    }

    /// Rejects an empty pipeline, and one that pipes a value into a constant or into dot.
    fn check_pipeline(&self, pipe: &Pipeline, context: &str) -> Result<(), TemplateError> {
        if pipe.commands.is_empty() {
            return Err(self.error(format!("missing value for {context}")));
        }

        for (i, command) in pipe.commands.iter().enumerate().skip(1) {
            if let Some(Operand {
                term: Term::Bool(_) | Term::Dot | Term::Nil | Term::Number(..) | Term::Text(..),
                ..
            }) = command.operands.first()
            {
                return Err(self.error(format!("non executable command in pipeline stage {}", i + 1)));
            }
        }
        Ok(())
    }

    /// Parses the operands up to the end of the pipeline or the next `|`, which it consumes.
    fn parse_command(&mut self, enclosure: Enclosure) -> Result<Command, TemplateError> {
        self.skip_space();
        let mut command = Command { position: self.offset, operands: vec![] };
        loop {
            self.skip_space();
            if let Some(operand) = self.parse_operand()? {
                command.operands.push(operand);
            }

            if !self.rest().starts_with(is_space) || self.is_at_close() {
                break;
            }
            self.skip_space();
            if matches!(self.rest().chars().next(), None | Some('|' | ')')) {
                break;
            }
        }

        self.expect_command_end(enclosure)?;
        if command.operands.is_empty() {
            return Err(self.error("empty command"));
        }
        Ok(command)
    }

    /// Checks that the pipeline ends here, or consumes the `|` before its next command.
    fn expect_command_end(&mut self, enclosure: Enclosure) -> Result<(), TemplateError> {
        if self.is_at_close() {
            return Ok(());
        }

        match self.rest().chars().next() {
            Some(')') if enclosure == Enclosure::Parens => Ok(()),
            Some(')') => Err(self.error("unexpected right paren")),
            Some('|') => {
                self.offset += 1;
                self.skip_space();
                if self.is_at_close() {
                    return Err(self.error("missing value for command"));
                }
                Ok(())
            }
            Some(_) => Err(self.unexpected("operand")),
            None => Err(self.error(enclosure.unclosed_message())),
        }
    }

    /// Parses a term and the field accesses that directly follow it.
    fn parse_operand(&mut self) -> Result<Option<Operand>, TemplateError> {
        let position = self.offset;
        let Some(term) = self.parse_term()? else { return Ok(None) };
        let fields_position = self.offset;
        let fields = self.parse_fields();
        if fields.is_empty() {
            return Ok(Some(Operand { position, term }));
        }

        let term = match term {
            Term::Field(mut names) => {
                names.extend(fields);
                Term::Field(names)
            }
            Term::Variable(name, mut names) => {
                names.extend(fields);
                Term::Variable(name, names)
            }
            Term::Bool(_) | Term::Text(..) | Term::Number(..) | Term::Nil | Term::Dot => {
                let term = Operand { position, term };
                return Err(self.error(format!("unexpected . after term {}", quote(&term.to_string()))));
            }
            term => {
                let term = Term::Chain(Box::new(Operand { position, term }), fields);
                return Ok(Some(Operand { position: fields_position, term }));
            }
        };
        Ok(Some(Operand { position, term }))
    }

    /// Parses a field chain such as `.a.b`.
    fn parse_fields(&mut self) -> Vec<String> {
        let mut names = vec![];
        while let Some(rest) = self.rest().strip_prefix('.') {
            if !rest.starts_with(|c: char| c.is_alphabetic() || c == '_') {
                break;
            }
            self.offset += 1;
            names.push(self.eat_word().to_owned());
        }
        names
    }

    /// Parses an operand without its trailing field accesses. Returns `None` if no operand is next.
    fn parse_term(&mut self) -> Result<Option<Term>, TemplateError> {
        let rest = self.rest();
        let Some(first) = rest.chars().next() else { return Ok(None) };
        match first {
            '|' | ')' => Ok(None),
            '(' => {
                self.offset += 1;
                self.enter()?;
                let pipe = self.parse_pipeline("parenthesized pipeline", Enclosure::Parens)?;
                self.meter.leave();
                Ok(Some(Term::Pipeline(pipe)))
            }
            '+' | '-' | '0'..='9' => self.parse_number().map(Some),
            '.' if rest[1..].starts_with(|c: char| c.is_ascii_digit()) => self.parse_number().map(Some),
            '.' => self.parse_dot().map(Some),
            '$' => self.parse_variable().map(Some),
            '"' | '`' => self.parse_text().map(Some),
            '\'' => self.parse_char().map(Some),
            c if c.is_alphabetic() || c == '_' => self.parse_identifier().map(Some),
            '{' | '}' | ',' | '=' | ':' => Err(self.unexpected("operand")),
            c => Err(self.error(format!("unexpected {} in operand", quote(&c.to_string())))),
        }
    }

    fn parse_text(&mut self) -> Result<Term, TemplateError> {
        let start = self.offset;
        let value = self.parse_string()?;
        Ok(Term::Text(to_bytes(&value), self.text[start..self.offset].to_owned()))
    }

    /// Parses `.` or `.name`.
    fn parse_dot(&mut self) -> Result<Term, TemplateError> {
        let names = self.parse_fields();
        if !names.is_empty() {
            return Ok(Term::Field(names));
        }
        self.offset += 1;
        if self.rest().starts_with(|c: char| !is_space(c) && !matches!(c, '|' | ')' | '}' | '-')) {
            return Err(self.unexpected("operand"));
        }
        Ok(Term::Dot)
    }

    fn parse_variable(&mut self) -> Result<Term, TemplateError> {
        self.offset += 1;
        let name = format!("${}", self.eat_word());
        if !self.variables.contains(&name) {
            return Err(self.error(format!("undefined variable {}", quote(&name))));
        }
        Ok(Term::Variable(name, vec![]))
    }

    /// Parses a character constant, which evaluates to its code point.
    fn parse_char(&mut self) -> Result<Term, TemplateError> {
        let rest = self.rest();
        let end = rest[1..].find('\'').filter(|e| *e > 0);
        let Some(end) = end else { return Err(self.error("unterminated character constant")) };
        let inner = &rest[1..=end];
        let literal = &rest[..end + 2];

        // Rewrite the constant as a string literal, so that `unquote` resolves its escape sequence.
        let text = unquote(&format!("\"{}\"", inner.replace('"', "\\\""))).unwrap_or_default();
        let Ok(c) = text.parse::<char>() else {
            return Err(self.error(format!("malformed character constant: {literal}")));
        };
        self.offset += literal.len();
        Ok(Term::Number(Number::Int(i64::from(c as u32)), literal.to_owned()))
    }

    /// Parses `true`, `false`, `nil` or a function name.
    fn parse_identifier(&mut self) -> Result<Term, TemplateError> {
        let word = self.peek_word();
        let term = match word {
            "true" => Term::Bool(true),
            "false" => Term::Bool(false),
            "nil" => Term::Nil,
            _ => match self.functions.find(word) {
                Some(function) => Term::Function(function),
                None => return Err(self.error(format!("function {} not defined", quote(word)))),
            },
        };

        self.offset += word.len();
        match self.rest().chars().next() {
            None | Some('.' | ',' | '|' | ':' | ')' | '(' | '}' | '-') => Ok(term),
            Some(c) if is_space(c) => Ok(term),
            Some(c) => Err(self.error(format!("bad character U+{:04X} '{c}'", c as u32))),
        }
    }

    fn unexpected(&self, context: &str) -> TemplateError {
        let rest = self.rest();
        if rest.is_empty() {
            return self.error("unclosed action");
        }
        let len = rest.find(|c: char| is_space(c) || c == '}').filter(|len| *len > 0).unwrap_or(1);
        self.error(format!("unexpected {} in {context}", quote(&rest[..rest.ceil_char_boundary(len)])))
    }

    /// Parses a string literal and returns its value.
    fn parse_string(&mut self) -> Result<String, TemplateError> {
        let rest = self.rest();
        let body = &rest[1..];
        let body_len = if rest.starts_with('`') {
            body.find('`').ok_or_else(|| self.error("unterminated raw quoted string"))?
        } else {
            find_closing_quote(body).ok_or_else(|| self.error("unterminated quoted string"))?
        };

        let literal = &rest[..body_len + 2];
        let value = unquote(literal).ok_or_else(|| self.error("invalid syntax"))?;
        self.offset += literal.len();
        Ok(value)
    }

    fn parse_number(&mut self) -> Result<Term, TemplateError> {
        let rest = self.rest();
        let mut previous = ' ';
        let len = rest.find(|c: char| {
            // A sign is allowed at the start and after an exponent marker.
            let sign = matches!(c, '+' | '-') && matches!(previous, ' ' | 'e' | 'E' | 'p' | 'P');
            previous = c;
            !(c.is_alphanumeric() || matches!(c, '.' | '_') || sign)
        });

        let text = &rest[..len.unwrap_or(rest.len())];
        self.offset += text.len();
        match Number::parse(text) {
            Some(number) => Ok(Term::Number(number, text.to_owned())),
            None => Err(self.error(format!("bad number syntax: {}", quote(text)))),
        }
    }
}

/// Returns the offset of the first unescaped `"` on the first line of `text`.
fn find_closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    for (offset, c) in text.char_indices() {
        match c {
            '\n' => return None,
            '"' if !is_escaped => return Some(offset),
            _ => is_escaped = c == '\\' && !is_escaped,
        }
    }
    None
}
