/** Parses JSON and logfmt lines into a message and key-value pairs for display. */
import { parseLevel } from './logql';
import { textFields } from './textfields';
const MESSAGE_KEYS = ['message', 'MESSAGE', 'msg', 'event', 'log', 'text', 'body', 'error', 'err'];
/** Longer lines are displayed as text. */
const MAX_PARSED_LENGTH = 100_000;
/** Objects that are nested more deeply are displayed as written. */
const MAX_DEPTH = 16;
/** Punctuation and Latin letters outside ASCII. The server keeps the letters of other scripts. */
const REPLACED_IN_NAMES = /[\P{XID_Continue}\u0080-\u036f\u1e00-\u1eff]/gu;
/** Returns the label name for a key path, or '' if LogQL's parsers skip it. */
function labelName(path) {
    const keys = path.map((key) => key.replace(/^\p{White_Space}+|\p{White_Space}+$/gu, ''));
    const parts = keys.map((key) => key.replace(REPLACED_IN_NAMES, '_'));
    return parts.includes('') ? '' : parts.join('_').replace(/^\d/, '_$&');
}
/** Returns the pair for a key path. `text` is the value as written. */
function toPair(path, text, source, isScalar) {
    const name = labelName(path);
    const value = text.startsWith('"') ? JSON.parse(text) : text;
    // The server replaces U+FFFD and unpaired surrogates, and an empty label is the same as a missing one.
    // Filters on `__error__` see the pipeline's error, not a key of that name.
    const isExtracted = isScalar && !/^(__error(_details)?__)?$/.test(name) && value !== '' && !/[\ufffd\p{Cs}]/u.test(value);
    return { key: path.join('.'), name, value, source, isExtracted };
}
const JSON_TOKEN = /[ \t\r\n]*("[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]:,]|-?\d[\d.eE+-]*|true|false|null|NaN|-?Infinity)/y;
/**
 * Flattens a JSON object, and throws if `line` is not one. `JSON.parse` would round numbers, drop repeated keys,
 * reorder numeric keys, and reject the `NaN` that Python writes.
 */
function parseJson(line) {
    const pairs = [];
    let end = 0;
    const next = (expected) => {
        JSON_TOKEN.lastIndex = end;
        const token = JSON_TOKEN.exec(line)?.[1];
        if (!token || expected?.test(token) === false)
            throw new SyntaxError();
        end = JSON_TOKEN.lastIndex;
        return token;
    };
    const parseMembers = (parent) => {
        for (let key = next(/^["}]/); key !== '}'; key = next(/^[,}]/) === ',' ? next(/^"/) : '}') {
            const keyStart = end - key.length;
            const path = [...parent, JSON.parse(key)];
            next(/^:/);
            const first = next(/^[^\]}:,]/);
            const [valueStart, count] = [end - first.length, pairs.length];
            if (first === '{' && path.length < MAX_DEPTH)
                parseMembers(path);
            else
                for (let depth = Number(/^[[{]/.test(first)); depth > 0;) {
                    const token = next();
                    depth += Number(/^[[{]/.test(token)) - Number(/^[\]}]/.test(token));
                }
            if (pairs.length === count)
                pairs.push(toPair(path, line.slice(valueStart, end), line.slice(keyStart, end), !/^[[{n]/.test(first)));
        }
    };
    next(/^\{/);
    parseMembers([]);
    if (line.slice(end).trim())
        throw new SyntaxError();
    return pairs;
}
const LOGFMT_PAIR = /(([\p{L}\p{N}_.\-/@]+)=("[^"\\]*(?:\\.[^"\\]*)*"|[^\0- "]*))(?:[ \t\r\n]+|$)/uy;
/** Parses a line of two or more logfmt pairs, and throws if `line` has anything else. */
function parseLogfmt(line) {
    const pairs = [];
    for (LOGFMT_PAIR.lastIndex = 0; LOGFMT_PAIR.lastIndex < line.length;) {
        const match = LOGFMT_PAIR.exec(line);
        if (!match)
            throw new SyntaxError();
        const [, source, key, text] = match;
        // The server skips an unquoted value that contains `=`.
        pairs.push(toPair([key], text, source, /^"|^[^=]*$/.test(text)));
    }
    if (pairs.length < 2)
        throw new SyntaxError();
    return pairs;
}
const cache = new WeakMap();
export function parseEntry(entry) {
    let parsed = cache.get(entry);
    if (!parsed)
        cache.set(entry, (parsed = parseJoined(entry.line) ?? parseLine(entry.line)));
    return parsed;
}
/** Parses the lines of a stack trace that were joined with their envelopes. The pairs are those of the first. */
function parseJoined(text) {
    if (!/^\{.*\}\n\{/.test(text))
        return;
    const rows = text.split('\n').map(parseLine);
    if (!rows[0].messagePair)
        return;
    const message = rows.map((row) => row.message.trimEnd()).join('\n');
    return { ...rows[0], message };
}
export function parseLine(line) {
    const parser = /^\s*\{/.test(line) ? 'json' : 'logfmt';
    let pairs = [];
    try {
        if (line.length < MAX_PARSED_LENGTH && (parser === 'json' || /^\S+=/.test(line)))
            pairs = parser === 'json' ? parseJson(line) : parseLogfmt(line);
    }
    catch {
        // The line is displayed as text.
    }
    if (!pairs.length)
        return { message: line, pairs };
    // Of several keys with the same label name, at most the first is extracted.
    const names = new Set();
    for (const pair of pairs) {
        pair.isExtracted &&= !names.has(pair.name);
        names.add(pair.name);
    }
    const isText = ({ source, value }) => value.trim() !== '' && (parser === 'logfmt' || source.endsWith('"'));
    const messagePair = MESSAGE_KEYS.map((name) => pairs.find((pair) => pair.key === name && isText(pair))).find(Boolean);
    return { message: messagePair?.value ?? '', pairs, messagePair, parser };
}
/** The time with which a line starts, if a level follows soon. */
const LEADING_TIME = /^\[?(?:\d{4}-\d\d-\d\d[T ])?\d\d:\d\d:\d\d[.,\d]*(?:Z|[+-]\d\d:?\d\d)?\]? +(?=.{0,60}\b(?:TRACE|DEBUG|INFO|WARN|ERROR|FATAL)\b)/;
/** The time that a container runtime puts before a line. */
const RUNTIME_PREFIX = /^\d{4}-\d\d-\d\dT[\d:]{8}\.\d{9}Z (?:std\w+ [FP] )?(?=.)/;
/** The level, time and process ID that klog writes before the source file. */
const KLOG_HEADER = /^([IWEF])\d{4} \d\d:\d\d:\d\d\.\d+ +\d+ (?=\S+:\d+\])/;
/** A logger's header ends within this many characters. */
const HEADER_LENGTH = 200;
/** A line of this length fits into a row. */
const SHORT_LINE_LENGTH = 110;
/**
 * Shortens the header of a long line, such as Logback and Log4j write, so that its message fits into a row. Drops the
 * time and padding, and abbreviates packages, thread names and IDs.
 */
export function condenseHeader(original) {
    const line = original.replace(RUNTIME_PREFIX, '');
    if (KLOG_HEADER.test(line))
        return line.replace(KLOG_HEADER, '$1 ');
    const end = line.search(/\n|$/);
    if (end <= SHORT_LINE_LENGTH || !LEADING_TIME.test(line))
        return line;
    const separator = line.slice(0, Math.min(end, HEADER_LENGTH)).match(/^.*?\w\.[A-Z][\w$#:]*\]? +[-:] /);
    const length = separator?.[0].length ?? Math.min(end, HEADER_LENGTH);
    const header = line
        .slice(0, length)
        .replace(LEADING_TIME, '')
        .replace(/ \d+ --- /, ' ')
        .replace(/\b(?:[a-z]\w*\.){2,}(?=[A-Z])/, '…')
        .replace(/\b(?:(?:Trace|Span)ID: )?([0-9a-f]{6})[0-9a-f]{10,}\b/g, '$1…')
        .replace(/\[ *([^\]\s]{6})[^\]\s]{6,}([^\]\s]{6}\d)\]/, '[$1…$2]')
        .replace(/ {2,}/g, ' ');
    return header + line.slice(length);
}
/** Rewrites the pattern of JSON lines as a row shows them: the message, and then the other pairs. */
export function condenseJson(pattern) {
    if (!/^\{ ?".*\}$/.test(pattern))
        return pattern;
    const member = (key) => new RegExp(`"${key}": ?"((?:[^"\\\\]|\\\\.)+)",?`);
    const message = MESSAGE_KEYS.map((key) => pattern.match(member(key))).find(Boolean);
    const pairs = pattern
        .replace(message?.[0] ?? '', '')
        .slice(1, -1)
        .replace(/,? ?"([^"]+)": ?(?:"((?:[^"\\]|\\.)*)")?/g, ' $1=$2')
        .replace(/\{ /g, '{')
        .replace(/,$/, '');
    return ((message?.[1] ?? '') + pairs).trim();
}
/** Returns true if a row shows this information anyway. `time=0.53` and `level=3` are not redundant. */
const isRedundant = ({ key, value }) => /^(level|lvl|severity|levelname)$/i.test(key)
    ? parseLevel(value) !== 'unknown'
    : /^(time|ts|@?timestamp|asctime)$/i.test(key) && /^(\d{4}-\d\d-\d\d|1\d{9})/.test(value);
/** Returns the pairs that a row displays after the message. */
export function visiblePairs({ pairs, messagePair }) {
    const visible = pairs.filter((pair) => pair !== messagePair && !isRedundant(pair));
    return visible.length || messagePair ? visible : pairs;
}
export const entryLevel = ({ stream, fields }) => parseLevel(fields.detected_level ?? stream.detected_level ?? stream.level ?? fields.level);
/** Looks up `name` in the entry's labels, then its fields, then its line. Returns '' if it is missing. */
export function fieldValue(entry, name) {
    return (entry.stream[name] ??
        entry.fields[name] ??
        parseEntry(entry).pairs.find((pair) => pair.name === name)?.value ??
        textFields(entry.line).find((field) => field.name === name)?.value ??
        '');
}
/** Returns the fields in the text of a line, which for JSON and logfmt is the message. */
export function textPairs(entry) {
    const { parser, message } = parseEntry(entry);
    return textFields(parser ? message : entry.line);
}
const SOURCE_LABELS = [
    'app',
    'service_name',
    'service',
    'job',
    'container',
    'pod',
    'instance',
    'host',
    'rank',
    'filename',
];
/** Returns true for the service of lines whose sender has named none. */
export const isUnnamed = (service) => ['unknown_service', 'skald-push', 'files'].includes(service);
/** Picks the label for the source column: the first candidate with several values, else the first one that tells something. */
export function sourceLabel(entries) {
    let fallback = '';
    for (const name of SOURCE_LABELS) {
        const values = new Set();
        for (const { stream } of entries) {
            if (stream[name])
                values.add(stream[name]);
            if (values.size > 1)
                return name;
        }
        if (!fallback && name !== 'filename' && ![...values].every(isUnnamed))
            fallback = name;
    }
    return fallback;
}
/** Matches keys that correlate lines across services, such as trace IDs and run IDs. */
const CORRELATION_KEY = /^(x_)?(trace|request|req|audit|correlation|run|experiment|job|session)_?id$/i;
/** A UUID, possibly with a prefix such as `req-`, or a trace ID. */
const UNNAMED_ID = /\b(?:(?:[a-z]{2,8}-)?[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}|[\da-f]{32})\b/g;
const MAX_UNNAMED_IDS = 3;
/** An ID in the text has its own beginning as its `name`. */
export function correlationIds(entry) {
    const toIds = (labels) => Object.entries(labels).map(([name, value]) => ({ name, value }));
    const fields = [...toIds(entry.fields), ...toIds(entry.stream), ...parseEntry(entry).pairs, ...textPairs(entry)];
    const unnamed = [...new Set(entry.line.slice(0, MAX_PARSED_LENGTH).match(UNNAMED_ID))].slice(0, MAX_UNNAMED_IDS);
    const candidates = [
        ...fields.filter(({ name }) => CORRELATION_KEY.test(name)),
        ...unnamed.map((value) => ({ name: `ID ${value.slice(0, 12)}…`, value })),
    ];
    const seen = new Set();
    return candidates.filter(({ value }) => value && !seen.has(value) && seen.add(value));
}
