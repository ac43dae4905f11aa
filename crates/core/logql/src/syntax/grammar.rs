//! The LogQL grammar: terminals, operator precedence and productions.
//!
//! In a production, `CamelCase` names are nonterminals, and all other symbols are terminals. For example,
//! `("Matchers", "Matchers , Matcher", List)` is the rule `Matchers → Matchers "," Matcher`, whose action appends to a
//! list.

use std::sync::LazyLock;

use rustc_hash::FxHashMap;

use self::SemanticAction::*;
use super::lalr::{Precedence, Production, Symbol, Tables};
use crate::functions::{RANGE_FUNCTIONS, SampleSource, VECTOR_FUNCTIONS};

/// A terminal.
pub(crate) type Token = Symbol;

/// The action to run when a production is reduced; see `super::build`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SemanticAction {
    /// Passes the value of a child through unchanged.
    Pass,
    /// Starts a list or appends an item to it.
    List,
    Empty,
    LogQuery,
    TrailingRange,
    Selector,
    Matcher,
    LineFilter,
    LineOr,
    LineOperand,
    EntryOperand,
    EntryRegex,
    EntryNot,
    Json,
    Logfmt,
    Regexp,
    Pattern,
    Field,
    Unpack,
    Extraction,
    LabelComparison,
    LabelAnd,
    LabelOr,
    LineFormat,
    LabelFormats,
    LabelFormat,
    Decolorize,
    NameOrMatcher,
    Drop,
    Keep,
    Unwrap,
    UnwrapFilter,
    LogRange,
    RangeAggregation,
    VectorAggregation,
    Binary,
    Literal,
    LabelReplace,
    Vector,
    Grouping,
    Modifier,
    Offset,
}

/// Contextual keywords with their token names. Like the aggregations in [`crate::functions`], they are
/// keywords only in *call position*: before `(`, `by (` or `without (`. Elsewhere they can be label names.
const FUNCTION_TOKENS: &[(&str, &str)] = &[
    ("bytes", "BYTES_CONV"),
    ("duration", "DURATION_CONV"),
    ("duration_seconds", "DURATION_SECONDS_CONV"),
    ("label_replace", "LABEL_REPLACE"),
    ("vector", "VECTOR"),
    ("ip", "ip"),
    ("anywhere", "OPERAND"),
    ("token", "OPERAND"),
    ("field", "OPERAND"),
    ("line", "OPERAND"),
    ("label", "OPERAND"),
    ("regex", "REGEX"),
    ("not", "NOT"),
];

/// An aggregation function in the grammar.
struct Aggregation {
    /// The nonterminal that derives `token`.
    nonterminal: &'static str,
    name: &'static str,
    token: String,
}

static AGGREGATIONS: LazyLock<Vec<Aggregation>> = LazyLock::new(|| {
    let range = RANGE_FUNCTIONS.iter().map(|function| Aggregation {
        nonterminal: if function.sample_source == SampleSource::LabelHashes { "LabelOp" } else { "RangeOp" },
        name: function.name,
        token: function.name.to_ascii_uppercase(),
    });
    let vector = VECTOR_FUNCTIONS.iter().map(|function| Aggregation {
        nonterminal: "VectorOp",
        name: function.name,
        token: function.name.to_ascii_uppercase(),
    });
    range.chain(vector).collect()
});

/// All terminals, in the order in which Loki's syntax errors list them. Lowercase names are keywords, unless
/// they are in [`FUNCTION_TOKENS`]. `OPERAND` stands for Skald's `anywhere`, `field`, `line` and `label`. Aggregations that Loki does
/// not have are appended when the grammar is built.
const TOKENS: &str = "$end IDENTIFIER STRING NUMBER FUNCTION_FLAG DURATION RANGE BYTES \
    = =~ !~ !> { } [ ] , . |~ |= |> ( ) by without COUNT_OVER_TIME RATE RATE_COUNTER SUM SORT SORT_DESC AVG MAX MIN \
    COUNT STDDEV STDVAR BOTTOMK TOPK APPROX_TOPK BYTES_OVER_TIME BYTES_RATE bool json regexp logfmt | line_format \
    label_format unwrap AVG_OVER_TIME SUM_OVER_TIME MIN_OVER_TIME MAX_OVER_TIME STDVAR_OVER_TIME STDDEV_OVER_TIME \
    QUANTILE_OVER_TIME BYTES_CONV DURATION_CONV DURATION_SECONDS_CONV FIRST_OVER_TIME LAST_OVER_TIME \
    ABSENT_OVER_TIME VECTOR LABEL_REPLACE unpack offset pattern ip on ignoring group_left group_right decolorize \
    drop keep or and unless == != < <= > >= + - * / % ^ OPERAND REGEX NOT";

/// Operators from lowest to highest precedence. Only the last level is right-associative.
const PRECEDENCE: &[&str] = &["or", "and unless", "== != < <= > >=", "+ -", "* / %", "^"];

/// Left-hand side, right-hand side and semantic action. `X?` expands to two productions, with and without
/// `X`.
type Rule = (&'static str, &'static str, SemanticAction);

const START: Rule = ("Start", "Query", Pass);
const PRODUCTIONS: &[Rule] = &[
    ("Query", "Expr", Pass),
    ("Expr", "Log", LogQuery),
    ("Expr", "Metric", Pass),
    ("Log", "Selector", Pass),
    ("Log", "Selector Pipeline", LogRange),
    ("Log", "( Log )", Pass),
    ("Metric", "RangeAggregation", Pass),
    ("Metric", "VectorAggregation", Pass),
    ("Metric", "Binary", Pass),
    ("Metric", "Literal", Pass),
    ("Metric", "LabelReplace", Pass),
    ("Metric", "Vector", Pass),
    ("Metric", "( Metric )", Pass),
    // Log ranges. The range may come before or after the pipeline.
    ("LogRange", "Selector RANGE Offset?", LogRange),
    ("LogRange", "( Selector ) RANGE Offset?", LogRange),
    ("LogRange", "Selector RANGE Offset? Unwrap", LogRange),
    ("LogRange", "( Selector ) RANGE Offset? Unwrap", LogRange),
    ("LogRange", "Selector Unwrap RANGE Offset?", LogRange),
    ("LogRange", "( Selector Unwrap ) RANGE Offset?", LogRange),
    ("LogRange", "Selector Pipeline RANGE Offset?", LogRange),
    ("LogRange", "( Selector Pipeline ) RANGE Offset?", LogRange),
    ("LogRange", "Selector Pipeline Unwrap RANGE Offset?", LogRange),
    ("LogRange", "( Selector Pipeline Unwrap ) RANGE Offset?", LogRange),
    ("LogRange", "Selector RANGE Offset? Pipeline", LogRange),
    ("LogRange", "Selector RANGE Offset? Pipeline Unwrap", LogRange),
    ("LogRange", "( LogRange )", Pass),
    ("Unwrap", "| unwrap IDENTIFIER", Unwrap),
    ("Unwrap", "| unwrap Conversion ( IDENTIFIER )", Unwrap),
    ("Unwrap", "Unwrap | LabelFilter", UnwrapFilter),
    ("Conversion", "BYTES_CONV", Pass),
    ("Conversion", "DURATION_CONV", Pass),
    ("Conversion", "DURATION_SECONDS_CONV", Pass),
    ("Offset", "offset DURATION", Offset),
    ("RangeAggregation", "RangeOp ( LogRange ) Grouping?", RangeAggregation),
    ("RangeAggregation", "RangeOp ( NUMBER , LogRange ) Grouping?", RangeAggregation),
    ("RangeAggregation", "LabelOp ( IDENTIFIER , LogRange ) Grouping?", RangeAggregation),
    ("VectorAggregation", "VectorOp Grouping ( Metric )", VectorAggregation),
    ("VectorAggregation", "VectorOp ( Metric ) Grouping?", VectorAggregation),
    ("VectorAggregation", "VectorOp ( NUMBER , Metric ) Grouping?", VectorAggregation),
    ("VectorAggregation", "VectorOp Grouping ( NUMBER , Metric )", VectorAggregation),
    ("LabelReplace", "LABEL_REPLACE ( Metric , STRING , STRING , STRING , STRING )", LabelReplace),
    ("Selector", "{ Matchers? }", Selector),
    ("Matchers", "Matcher", List),
    ("Matchers", "Matchers , Matcher", List),
    ("Matcher", "IDENTIFIER = STRING", Matcher),
    ("Matcher", "IDENTIFIER != STRING", Matcher),
    ("Matcher", "IDENTIFIER =~ STRING", Matcher),
    ("Matcher", "IDENTIFIER !~ STRING", Matcher),
    ("Pipeline", "Stage", List),
    ("Pipeline", "Pipeline Stage", List),
    ("Stage", "LineFilters", Pass),
    ("Stage", "| Parser", Pass),
    ("Stage", "| Logfmt", Pass),
    ("Stage", "| LabelFilter", Pass),
    ("Stage", "| line_format STRING", LineFormat),
    ("Stage", "| decolorize", Decolorize),
    ("Stage", "| label_format LabelFormats", LabelFormats),
    ("Stage", "| drop NamesOrMatchers", Drop),
    ("Stage", "| keep NamesOrMatchers", Keep),
    // Adjacent line filters are grouped first, so that `or` extends the last one.
    ("LineFilters", "LineFilter", List),
    ("LineFilters", "LineFilters LineFilter", List),
    ("LineFilter", "LineOp LineOperand", LineFilter),
    ("LineFilter", "LineFilter or LineOperand", LineOr),
    ("LineOperand", "STRING", LineOperand),
    ("LineOperand", "ip ( STRING )", LineOperand),
    // Skald itself generates queries with these operands, whatever the tenant's dialect, so both grammars have them.
    ("LineOperand", "pattern ( STRING )", LineOperand),
    ("LineOperand", "EntryOperand", LineOperand),
    ("LineOperand", "NOT ( EntryOperand )", EntryNot),
    ("EntryOperand", "OPERAND ( STRING )", EntryOperand),
    ("EntryOperand", "REGEX ( STRING )", EntryRegex),
    ("EntryOperand", "REGEX ( STRING , STRING )", EntryRegex),
    ("LineOp", "|~", Pass),
    ("LineOp", "|=", Pass),
    ("LineOp", "|>", Pass),
    ("LineOp", "!~", Pass),
    ("LineOp", "!=", Pass),
    ("LineOp", "!>", Pass),
    ("Parser", "json Extractions?", Json),
    ("Parser", "unpack", Unpack),
    ("Parser", "regexp STRING", Regexp),
    ("Parser", "pattern STRING", Pattern),
    ("Parser", "OPERAND ( STRING )", Field),
    ("Logfmt", "logfmt Flags?", Logfmt),
    ("Logfmt", "logfmt Flags? Extractions", Logfmt),
    ("Flags", "FUNCTION_FLAG", List),
    ("Flags", "Flags FUNCTION_FLAG", List),
    ("Extractions", "Extraction", List),
    ("Extractions", "Extractions , Extraction", List),
    ("Extraction", "IDENTIFIER = STRING", Extraction),
    ("Extraction", "IDENTIFIER", Extraction),
    ("LabelFilter", "Matcher", Pass),
    ("LabelFilter", "LabelComparison", Pass),
    ("LabelFilter", "( LabelFilter )", Pass),
    ("LabelFilter", "LabelFilter LabelFilter", LabelAnd),
    ("LabelFilter", "LabelFilter and LabelFilter", LabelAnd),
    ("LabelFilter", "LabelFilter , LabelFilter", LabelAnd),
    ("LabelFilter", "LabelFilter or LabelFilter", LabelOr),
    ("LabelComparison", "IDENTIFIER = ip ( STRING )", LabelComparison),
    ("LabelComparison", "IDENTIFIER != ip ( STRING )", LabelComparison),
    ("LabelComparison", "IDENTIFIER > Quantity", LabelComparison),
    ("LabelComparison", "IDENTIFIER >= Quantity", LabelComparison),
    ("LabelComparison", "IDENTIFIER < Quantity", LabelComparison),
    ("LabelComparison", "IDENTIFIER <= Quantity", LabelComparison),
    ("LabelComparison", "IDENTIFIER != Quantity", LabelComparison),
    ("LabelComparison", "IDENTIFIER = Quantity", LabelComparison),
    ("LabelComparison", "IDENTIFIER == Quantity", LabelComparison),
    ("Quantity", "Literal", Pass),
    ("Quantity", "DURATION", Pass),
    ("Quantity", "BYTES", Pass),
    ("LabelFormats", "LabelFormat", List),
    ("LabelFormats", "LabelFormats , LabelFormat", List),
    ("LabelFormat", "IDENTIFIER = IDENTIFIER", LabelFormat),
    ("LabelFormat", "IDENTIFIER = STRING", LabelFormat),
    ("NamesOrMatchers", "NameOrMatcher", List),
    ("NamesOrMatchers", "NamesOrMatchers , NameOrMatcher", List),
    ("NameOrMatcher", "IDENTIFIER", NameOrMatcher),
    ("NameOrMatcher", "Matcher", NameOrMatcher),
    ("Binary", "Expr or Modifier Expr", Binary),
    ("Binary", "Expr and Modifier Expr", Binary),
    ("Binary", "Expr unless Modifier Expr", Binary),
    ("Binary", "Expr + Modifier Expr", Binary),
    ("Binary", "Expr - Modifier Expr", Binary),
    ("Binary", "Expr * Modifier Expr", Binary),
    ("Binary", "Expr / Modifier Expr", Binary),
    ("Binary", "Expr % Modifier Expr", Binary),
    ("Binary", "Expr ^ Modifier Expr", Binary),
    ("Binary", "Expr == Modifier Expr", Binary),
    ("Binary", "Expr != Modifier Expr", Binary),
    ("Binary", "Expr > Modifier Expr", Binary),
    ("Binary", "Expr >= Modifier Expr", Binary),
    ("Binary", "Expr < Modifier Expr", Binary),
    ("Binary", "Expr <= Modifier Expr", Binary),
    ("Bool", "", Empty),
    ("Bool", "bool", Modifier),
    ("OnOrIgnoring", "Bool ignoring ( Labels? )", Modifier),
    ("OnOrIgnoring", "Bool on ( Labels? )", Modifier),
    ("Modifier", "Bool", Pass),
    ("Modifier", "OnOrIgnoring", Pass),
    ("Modifier", "OnOrIgnoring group_left", Modifier),
    ("Modifier", "OnOrIgnoring group_left ( Labels? )", Modifier),
    ("Modifier", "OnOrIgnoring group_right", Modifier),
    ("Modifier", "OnOrIgnoring group_right ( Labels? )", Modifier),
    ("Literal", "NUMBER", Literal),
    ("Literal", "+ NUMBER", Literal),
    ("Literal", "- NUMBER", Literal),
    ("Vector", "VECTOR ( NUMBER )", Vector),
    ("Labels", "IDENTIFIER", List),
    ("Labels", "Labels , IDENTIFIER", List),
    ("Grouping", "by ( Labels? )", Grouping),
    ("Grouping", "without ( Labels? )", Grouping),
];

/// Skald's extensions to Loki's grammar: a trailing range on a log query.
const EXTENSIONS: &[Rule] =
    &[("Query", "Selector RANGE", TrailingRange), ("Query", "Selector Pipeline RANGE", TrailingRange)];

/// Symbols by name.
type SymbolIndex = FxHashMap<&'static str, Symbol>;

/// A grammar with its parse tables.
pub(crate) struct Grammar {
    /// The name of each symbol, indexed by its ID.
    names: Vec<&'static str>,
    index: SymbolIndex,
    /// The tokens of the contextual keywords, by their spelling in a query.
    functions: SymbolIndex,
    pub(crate) rules: Vec<Production>,
    /// The action of each of `rules`.
    pub(crate) actions: Vec<SemanticAction>,
    pub(crate) tables: Tables,
}

impl Grammar {
    /// Returns Loki's grammar.
    pub(crate) fn strict() -> &'static Grammar {
        static GRAMMAR: LazyLock<Grammar> = LazyLock::new(|| Grammar::build(&[]));
        &GRAMMAR
    }

    /// Returns Loki's grammar with Skald's extensions.
    pub(crate) fn extended() -> &'static Grammar {
        static GRAMMAR: LazyLock<Grammar> = LazyLock::new(|| Grammar::build(EXTENSIONS));
        &GRAMMAR
    }

    fn build(extensions: &[Rule]) -> Self {
        let mut rules = [&[START], PRODUCTIONS, extensions].concat();
        rules.extend(
            AGGREGATIONS
                .iter()
                .map(|aggregation| (aggregation.nonterminal, aggregation.token.as_str(), Pass)),
        );

        // Terminals get the lowest IDs.
        let mut names: Vec<&'static str> = TOKENS.split_whitespace().collect();
        extend_unique(&mut names, AGGREGATIONS.iter().map(|aggregation| aggregation.token.as_str()));
        let token_count = names.len();
        extend_unique(&mut names, rules.iter().map(|(lhs, ..)| *lhs));
        let index: SymbolIndex = names.iter().copied().zip(0..).collect();

        let precedence = token_precedence(&index, token_count);
        let mut productions = vec![];
        let mut actions = vec![];
        for (lhs, rhs_text, action) in rules {
            for rhs in expand_optional(rhs_text, &index) {
                let last_terminal = rhs.iter().rfind(|symbol| usize::from(**symbol) < token_count);
                let precedence = last_terminal.and_then(|token| precedence[usize::from(*token)]);
                productions.push(Production { lhs: index[lhs], rhs, precedence });
                actions.push(action);
            }
        }

        let tables = Tables::build(&productions, token_count, names.len(), &precedence);
        let functions = function_tokens(&index);
        Self { names, index, functions, rules: productions, actions, tables }
    }

    /// Returns the token named `name`. Panics if there is none.
    pub(crate) fn token(&self, name: &str) -> Token {
        self.index[name]
    }

    /// Looks up an operator or delimiter token.
    pub(crate) fn punctuation(&self, text: &str) -> Option<Token> {
        if !text.bytes().all(|b| b.is_ascii_punctuation()) {
            return None;
        }
        self.index.get(text).copied()
    }

    /// Looks up a function token by its lowercase name.
    pub(crate) fn function(&self, word: &str) -> Option<Token> {
        self.functions.get(word).copied()
    }

    /// Looks up a keyword token by its lowercase name.
    pub(crate) fn keyword(&self, word: &str) -> Option<Token> {
        if !word.bytes().all(|b| b.is_ascii_lowercase() || b == b'_') {
            return None;
        }
        self.index.get(word).copied()
    }

    /// Returns the name of a symbol, as shown in syntax errors.
    pub(crate) fn name(&self, symbol: Symbol) -> &'static str {
        self.names[symbol as usize]
    }
}

fn extend_unique(names: &mut Vec<&'static str>, more: impl Iterator<Item = &'static str>) {
    for name in more {
        if !names.contains(&name) {
            names.push(name);
        }
    }
}

/// Returns the precedence of each terminal, according to [`PRECEDENCE`].
fn token_precedence(index: &SymbolIndex, token_count: usize) -> Vec<Option<Precedence>> {
    let mut by_token = vec![None; token_count];
    for (level, operators) in PRECEDENCE.iter().enumerate() {
        let precedence =
            Precedence { level: level as u8, is_right_associative: level + 1 == PRECEDENCE.len() };
        for operator in operators.split_whitespace() {
            by_token[usize::from(index[operator])] = Some(precedence);
        }
    }
    by_token
}

/// Converts a right-hand side to symbols. `A B?` yields two alternatives, `A` and then `A B`.
fn expand_optional(rhs: &str, index: &SymbolIndex) -> Vec<Vec<Symbol>> {
    let all = rhs.split_whitespace().map(|name| index[name.trim_end_matches('?')]).collect();
    if !rhs.contains('?') {
        return vec![all];
    }

    let required =
        rhs.split_whitespace().filter(|name| !name.ends_with('?')).map(|name| index[name]).collect();
    vec![required, all]
}

/// Returns the token of each word that is a keyword only in call position.
fn function_tokens(index: &SymbolIndex) -> SymbolIndex {
    AGGREGATIONS
        .iter()
        .map(|aggregation| (aggregation.name, aggregation.token.as_str()))
        .chain(FUNCTION_TOKENS.iter().copied())
        .map(|(word, token)| (word, index[token]))
        .collect()
}
