/** Parses and edits LogQL queries. Every filter control works by rewriting the query text. */
import { signal } from '@preact/signals';
import { KEYWORD, scanQuery } from './stages';
/** Selects all streams. It is a guess that saves a request; if it is wrong, `lines.tsx` asks the server. */
export const matchAllSelector = signal('{service_name=~".+"}');
const defaultMatchers = () => matchAllSelector.value.slice(1, -1).split(', ').filter(Boolean);
export const LEVELS = ['critical', 'error', 'warn', 'info', 'debug', 'trace', 'unknown'];
/** Normalizes a level name such as `ERR` or `fatal`. */
export function parseLevel(text) {
    const word = (text ?? '').toLowerCase();
    if (/^(crit|fatal|emerg|panic|alert)/.test(word))
        return 'critical';
    if (word.startsWith('err'))
        return 'error';
    if (word.startsWith('warn'))
        return 'warn';
    if (/^(info|notice)/.test(word))
        return 'info';
    if (word.startsWith('debug'))
        return 'debug';
    return word.startsWith('trace') ? 'trace' : 'unknown';
}
export const quote = (text) => JSON.stringify(text);
export const escapeRegExp = (text) => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');
function unquote(text) {
    if (text.startsWith('`'))
        return text.slice(1, -1);
    try {
        return JSON.parse(text);
    }
    catch {
        return text.slice(1, -1);
    }
}
const LINE_FILTER_NAMES = {
    '|=': 'contains',
    '!=': 'does not contain',
    '|~': 'matches',
    '!~': 'does not match',
    '|>': 'matches pattern',
    '!>': 'does not match pattern',
};
/** The names of Skald's operands, after `|=` and after `!=`. */
const OPERAND_NAMES = {
    token: ['has the token', 'lacks the token'],
    anywhere: ['has anywhere', 'has nowhere'],
    field: ['has', 'does not have'],
    pattern: ['matches pattern', 'does not match pattern'],
};
const MATCHER_NAMES = { '=': 'is', '!=': 'is not', '=~': 'is one of', '!~': 'is none of' };
const STRING = /("(?:[^"\\]|\\.)*"|`[^`]*`)/.source;
const LINE_FILTER = new RegExp(`^([|!][=~>])\\s*${STRING}$`);
const OPERAND = new RegExp(`(?:(\\w+)\\s*\\(\\s*)?${STRING}`, 'g');
/** A negated operand, or a regex on a field. */
const UNHIGHLIGHTED_OPERAND = new RegExp(`not\\(\\w+\\(${STRING}(, ${STRING})?|regex\\(${STRING}, ${STRING}`, 'g');
const MATCHER = new RegExp(`^([\\p{L}\\p{N}_]+)\\s*(=~|!~|!=|=)\\s*${STRING}$`, 'u');
/** Describes a simple filter in plain English. Other filters are returned verbatim in `value`. */
function describeFilter(text) {
    const line = text.match(LINE_FILTER);
    if (line)
        return { description: LINE_FILTER_NAMES[line[1]], value: unquote(line[2]) };
    const operands = [...text.matchAll(OPERAND)];
    const kind = /^[|!]=/.test(text) ? operands[0]?.[1] : undefined;
    if (kind && Object.hasOwn(OPERAND_NAMES, kind) && operands.every(([, other]) => other === kind)) {
        const value = operands.map(([, , literal]) => unquote(literal)).join(' or ');
        return { description: OPERAND_NAMES[kind][Number(text[0] === '!')], value };
    }
    const [, name, operator, operand] = text.match(MATCHER) ?? [];
    if (!name)
        return { description: '', value: text };
    const value = unquote(operand);
    if (!operator.endsWith('~'))
        return { description: `${name} ${MATCHER_NAMES[operator]}`, value: value || '""' };
    return /^[\w|-]+$/.test(value)
        ? { description: `${name} ${MATCHER_NAMES[operator]}`, value: value.replaceAll('|', ', ') }
        : { description: `${name} ${operator === '=~' ? 'matches' : 'does not match'}`, value };
}
export function parseQuery(query) {
    const { isMetric, selector, matchers, stages } = scanQuery(query);
    const filters = [];
    for (const { from, to } of matchers) {
        const text = query.slice(from, to);
        if (!defaultMatchers().includes(text))
            filters.push({ kind: 'label', text, ...describeFilter(text), from, to });
    }
    for (const { from, to } of stages) {
        const stage = query.slice(from, to);
        const text = stage.replace(/^\|(?![=~>])\s*/, '');
        if (KEYWORD.test(text.match(/^\w*/)[0]) || /^field\s*\(/i.test(text))
            filters.push({ kind: 'stage', text, description: 'stage', value: text, from, to });
        else
            filters.push({ kind: text === stage ? 'text' : 'field', text, ...describeFilter(text), from, to });
    }
    return { isMetric, selector, end: (stages.at(-1) ?? selector).to || query.length, filters };
}
/** Returns true if a stream without the label cannot match. A selector needs at least one such matcher. */
function requiresLabel(matcher) {
    const [, , operator, operand = '""'] = matcher.match(MATCHER) ?? [];
    const value = unquote(operand);
    try {
        return operator === '=' ? value !== '' : operator === '=~' && !new RegExp(`^(?:${value})$`).test('');
    }
    catch {
        return false;
    }
}
function withMatchers(query, matchers) {
    const { selector } = parseQuery(query);
    // These include the labels that the tenant requires. `service_name` is needed only if no other label is.
    const defaults = defaultMatchers().filter((matcher) => !(requiresLabel(matcher) && matchers.some(requiresLabel)));
    const all = [...defaults, ...matchers];
    return `${query.slice(0, selector.from)}{${all.join(', ')}}${query.slice(selector.to)}`;
}
const labelMatchers = (query) => parseQuery(query).filters.filter((filter) => filter.kind === 'label');
export function removeFilter(query, filter) {
    if (filter.kind === 'label') {
        return withMatchers(query, labelMatchers(query)
            .filter((m) => m.from !== filter.from)
            .map((m) => m.text));
    }
    // A line break before the stage may end a comment, so it stays.
    return (query.slice(0, filter.from).replace(/ $/, '') + query.slice(filter.to)).trim();
}
/** Appends `stage` to the pipeline, before any trailing comment. */
export function appendStage(query, stage) {
    const { end, filters } = parseQuery(query);
    // After `drop a`, the line filter `!= "b"` would be read as the matcher `a != "b"`.
    const needsSeparator = stage.startsWith('!') && /^(drop|keep)\s[^]*\w$/i.test(filters.at(-1)?.text ?? '');
    return `${query.slice(0, end)} ${needsSeparator ? '|= "" ' : ''}${stage}${query.slice(end)}`;
}
/** Returns the stages that are not filters, such as `json` and `drop pod`. */
export const transformingStages = (query) => parseQuery(query).filters.flatMap(({ kind, text }) => (kind === 'stage' ? [text.toLowerCase()] : []));
/** Longer values are matched by their ends, because the query has to fit in a URL. */
const MAX_LITERAL_LENGTH = 400;
/** Returns a regular expression that matches `value` if the value is too long for a string literal. */
export function approximate(value) {
    const characters = [...value];
    if (characters.length <= MAX_LITERAL_LENGTH)
        return undefined;
    const ends = [characters.slice(0, MAX_LITERAL_LENGTH / 2), characters.slice(-MAX_LITERAL_LENGTH / 2)];
    return `(?s)${ends.map((end) => escapeRegExp(end.join(''))).join('.*')}`;
}
/** Extends `query` so that a stage after it can read the field, and returns the label that then has its value. */
export function exposeField(query, name, parser) {
    const stages = transformingStages(query);
    const lastChange = stages
        .map((stage) => !/^(json|logfmt|regexp|pattern|field|label_format)\b/.test(stage))
        .lastIndexOf(true);
    for (const kind of parser ? parser.split('+') : []) {
        const parse = kind === 'json' || kind === 'logfmt' ? kind : `field(${quote(name)})`;
        if (stages.lastIndexOf(parse.toLowerCase()) <= lastChange)
            query = appendStage(query, `| ${parse}`);
    }
    if (!KEYWORD.test(name))
        return { query, label: name };
    // Only a template can refer to a label that is named like a keyword.
    const label = `_${name}`;
    const stage = `label_format ${label}=${quote(`{{.${name}}}`)}`;
    return { query: stages.at(-1) === stage.toLowerCase() ? query : appendStage(query, `| ${stage}`), label };
}
/** Returns a query that counts the lines of each value of a field, and the label that has the value. `window` is a duration. */
export function countBy(logQuery, name, parser, window) {
    const { query, label } = exposeField(extractLogQuery(logQuery), name, parser);
    return {
        query: `sum by (${label}) (count_over_time(${query} | drop __error__, __error_details__ [${window}]))`,
        label,
    };
}
/** Adds a condition to the query. It replaces its own negation, which would leave no lines. */
export function filterBy(original, { name, value, exclude, isLabel, parser }) {
    const { query, label } = exposeField(original, name, parser);
    const pattern = approximate(value);
    const [positive, negative] = pattern ? ['=~', '!~'] : ['=', '!='];
    const matcher = (operator) => label + operator + quote(pattern ?? value);
    const condition = matcher(exclude ? negative : positive);
    const isReplaced = ({ text }) => text === matcher(positive) || text === matcher(negative);
    // The selector sees the labels as they are stored, not as the pipeline has rewritten them.
    const isRewritten = transformingStages(query).some((stage) => /^(label_format|drop|keep)\b/.test(stage));
    if (isLabel && !isRewritten) {
        const others = labelMatchers(query).filter((filter) => !isReplaced(filter));
        return withMatchers(query, [...others.map(({ text }) => text), condition]);
    }
    const existing = parseQuery(query).filters.find((filter) => filter.kind === 'field' && isReplaced(filter));
    return appendStage(existing ? removeFilter(query, existing) : query, `| ${condition}`);
}
/** Selects the lines with one of the given values of `detected_level`, or removes that filter if the query has it. */
export function toggleLevel(query, values) {
    const operand = values.length > 1 ? `~${quote(values.map(escapeRegExp).sort().join('|'))}` : quote(values[0]);
    const condition = `detected_level=${operand}`;
    const existing = parseQuery(query).filters.find(({ kind, text }) => kind === 'field' && text === condition);
    return existing ? removeFilter(query, existing) : appendStage(query, `| ${condition}`);
}
/** Returns a regular expression that matches the query's search terms, for highlighting, except those that `skipped` matches. */
export function highlightPattern(query, skipped) {
    if (query === matchAllSelector.value)
        return undefined;
    const parts = parseQuery(query).filters.flatMap(({ kind, text }) => {
        if (kind !== 'text' || !/^\|[=~]/.test(text))
            return [];
        return [...text.replace(UNHIGHLIGHTED_OPERAND, '').matchAll(OPERAND)].flatMap(([, name = '', literal]) => {
            const value = unquote(literal);
            if (!value || name === 'ip' || name === 'pattern' || skipped?.test(value))
                return [];
            const isRegex = text[1] === '~' || name === 'regex';
            if (name !== 'field')
                return [isRegex ? value.replace(/^\(\?i\)/, '') : escapeRegExp(value)];
            const [, expected] = value.match(/^[^<>=]*=([^]+)/) ?? [];
            return expected ? [`(?<!\\w)${escapeRegExp(expected)}(?!\\w)`] : [];
        });
    });
    // Of two words that start at the same offset, the longer one is highlighted.
    parts.sort((a, b) => b.length - a.length);
    if (!parts.length)
        return undefined;
    try {
        return new RegExp(parts.join('|'), 'gi');
    }
    catch {
        return undefined;
    }
}
/** Returns the first log query inside `query`, without an `unwrap` stage and what follows it. */
export function extractLogQuery(query) {
    const { selector, stages } = scanQuery(query);
    const unwrap = stages.findIndex(({ from, to }) => /^\|\s*unwrap\b/i.test(query.slice(from, to)));
    const last = (unwrap < 0 ? stages : stages.slice(0, unwrap)).at(-1) ?? selector;
    return query.slice(selector.from, last.to);
}
export const extractSelector = (query) => {
    const { selector } = parseQuery(query);
    return query.slice(selector.from, selector.to) || matchAllSelector.value;
};
/** Returns a query for the stream that has `labels`, or for the streams of `query` if it has removed them all. */
export function streamQuery(labels, query) {
    // The shards of a stream are one stream to the reader.
    const pairs = Object.entries(labels).filter(([name]) => name !== '__stream_shard__');
    if (!pairs.length)
        return extractSelector(query);
    // Keywords go last, because they add a stage after which labels no longer go in the selector.
    pairs.sort(([a], [b]) => Number(KEYWORD.test(a)) - Number(KEYWORD.test(b)));
    return pairs.reduce((text, [name, value]) => filterBy(text, { name, value, isLabel: true }), matchAllSelector.value);
}
