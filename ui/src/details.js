import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Details of an expanded log line: its fields and the actions on it. */
import { get, queryLogs } from './api';
import { entryFields } from './clicks';
import { categorize, showContext } from './context';
import { Icon } from './icons';
import { correlationIds, parseEntry } from './line';
import { WebLink } from './link';
import { useAction, useLoad } from './load';
import { matchAllSelector, quote } from './logql';
import { LogText } from './logtext';
import { encodeMeasure, parseQuantity } from './numbers';
import { Failure } from './report';
import { RunOfLine } from './runlink';
import { copyToClipboard, navigate, search, toggleColumn, utc, view, viewToUrl } from './state';
import { plainText } from './terminal';
import { isRunId, sameIdSearch } from './terms';
import { SECOND, dateTimeParts, formatAgo, now, resolveRange } from './time';
import { translate } from './translation';
/** How far before and after a line the other lines of its request and of its run are looked for. */
const REQUEST_MARGIN = 86400n * SECOND;
const RUN_MARGIN = 7n * 86400n * SECOND;
/** An ID that was logged this recently may get more lines. */
const ONGOING_MARGIN = 300n * SECOND;
const MAX_LINKS = 5;
/** Shows the lines of all streams that have an ID, oldest first, in the time range from the first of them to the last. */
async function followId(entry, name, value) {
    const origin = view.value;
    const text = sameIdSearch(name, value) ?? `${matchAllSelector.value} |= field(${quote(`${name}=${value}`)})`;
    const at = BigInt(entry.ts);
    const margin = isRunId(name) ? RUN_MARGIN : REQUEST_MARGIN;
    const { start, end } = resolveRange(origin.range);
    const span = { start: start < at - margin ? start : at - margin, end: end > at + margin ? end : at + margin };
    const { query } = await translate(text, span);
    // Where a search fails, the whole span is shown, and the Lines tab reports the error.
    const findEnd = (direction, fallback) => queryLogs({ query, ...span, limit: 1, direction }).then(([found]) => BigInt((found ?? entry).ts), () => fallback);
    const [first, last] = await Promise.all([findEnd('forward', span.start), findEnd('backward', span.end)]);
    if (view.value !== origin)
        return;
    const range = { from: String(first), to: last > now() - ONGOING_MARGIN ? 'now' : String(last + 1n) };
    navigate({ query: text, tab: 'lines', range, order: 'oldest', at: entry.ts });
}
/** Links to the other tools that `server.ui_field_links` names for the fields of a line. */
function FieldLinks({ fields }) {
    const settings = useLoad((abort) => get('ui/settings', abort), []);
    const links = Object.entries(settings.value?.field_links ?? {}).flatMap(([linked, template]) => {
        const field = fields.find(({ key, name, value }) => value && (key === linked || name === linked));
        return field
            ? [{ linked, url: template.replaceAll('{value}', encodeURIComponent(field.value.replace(/\p{Cs}/gu, ''))) }]
            : [];
    });
    return (_jsxs(_Fragment, { children: [_jsx(Failure, { name: "Links to other tools", ...settings }), links.map(({ linked, url }) => (_jsxs("a", { href: url, target: "_blank", rel: "noopener noreferrer", title: url, children: [_jsx(Icon, { name: "external" }), "Open ", linked, " in ", url.split('/')[2]] }, linked)))] }));
}
/** Links to the web pages that a line names. */
function LineLinks({ line }) {
    // JSON may escape slashes and ampersands.
    const text = plainText(line).replaceAll('\\/', '/').replaceAll('\\u0026', '&');
    const found = text.match(/\bhttps?:\/\/[^\s"'`<>\\()]{1,2000}/g) ?? [];
    const urls = new Set(found.map((url) => url.replace(/[.,;:!?\]}]+$/, '')));
    const page = (url) => {
        const path = url.replace(/^.*?\/\/[^/]*/, '') || '/';
        return path.length > 40 ? `${path.slice(0, 39)}…` : path;
    };
    return (_jsx(_Fragment, { children: [...urls].slice(0, MAX_LINKS).map((url) => (_jsx(WebLink, { url: url, name: page(url) }, url))) }));
}
export function Details(props) {
    const categorized = useLoad(() => categorize(props.entry), []);
    const entry = categorized.value ?? props.entry;
    const { message, parser } = parseEntry(entry);
    const { parsed, metadata, labels } = entryFields(entry, search.value);
    const at = BigInt(entry.ts);
    const lookup = useAction();
    const permalink = () => {
        const range = { from: String(at - 1800n * SECOND), to: String(at + 1800n * SECOND) };
        return location.origin + viewToUrl({ ...view.value, range, at: entry.ts, tab: 'lines', sort: '' });
    };
    return (_jsxs("div", { class: "details", children: [_jsxs("div", { class: "actions", children: [_jsxs("button", { onClick: () => showContext(entry), children: [_jsx(Icon, { name: "context" }), "Show context"] }), correlationIds(entry).map(({ name, value }) => (_jsxs("button", { onClick: () => lookup.run(() => followId(entry, name, value)), title: value, children: [_jsx(Icon, { name: "correlate" }), "Same ", name] }, name))), _jsx(FieldLinks, { fields: [...metadata, ...parsed, ...labels] }), _jsxs("button", { onClick: () => copyToClipboard(entry.line, 'Line'), children: [_jsx(Icon, { name: "copy" }), "Copy line"] }), _jsxs("button", { onClick: () => copyToClipboard(permalink(), 'Link'), children: [_jsx(Icon, { name: "link" }), "Copy link"] }), _jsx(LineLinks, { line: entry.line }), _jsx(RunOfLine, { entry: entry }), lookup.isRunning && _jsx("span", { role: "status", children: "Searching\u2026" }), _jsxs("span", { class: "muted", children: [dateTimeParts(at, utc.value).date, " ", dateTimeParts(at, utc.value).time, ", ", formatAgo(at)] })] }), _jsx(Failure, { name: "Lines with this ID", error: lookup.error }), _jsx(Failure, { name: "Which fields are labels", ...categorized }), !parser && (message.length > 80 || /[\n\r]./.test(message)) && (_jsx("pre", { class: "message", tabIndex: 0, children: _jsx(LogText, { text: message }) })), _jsxs("div", { class: "tables", children: [_jsx(FieldTable, { title: "Parsed fields", fields: parsed }), _jsx(FieldTable, { title: "Structured metadata", fields: metadata }), _jsx(FieldTable, { title: "Labels", fields: labels })] })] }));
}
function FieldTable({ title, fields }) {
    if (!fields.length)
        return null;
    // A long value, such as a traceback, gets the full width.
    const isWide = fields.some(({ value }) => value.length > 140 || /\n./.test(value));
    return (_jsxs("section", { class: isWide ? 'wide' : '', children: [_jsx("h2", { children: title }), _jsx("dl", { children: fields.map(({ key, name, value, parser, filter }, i) => {
                    const unit = parseQuantity(value)?.unit;
                    // The label name of a key in another script is only underscores.
                    const spokenName = /^[ -~]+$/.test(key) ? name : key;
                    const condition = `${spokenName} = ${plainText(value).slice(0, 200)}`;
                    const tool = (icon, label, onClick) => (_jsx("button", { title: label, "aria-label": label, onClick: onClick, children: _jsx(Icon, { name: icon }) }));
                    return (_jsxs("div", { children: [_jsx("dt", { children: plainText(key) }), _jsx("dd", { children: _jsx(LogText, { text: value || '""' }) }), _jsxs("dd", { class: "tools", children: [tool('include', `Filter by ${condition}`, () => navigate({ query: filter(false) })), tool('exclude', `Exclude ${condition}`, () => navigate({ query: filter(true) })), tool('column', `Show ${spokenName} as a column`, () => toggleColumn(name)), unit &&
                                        tool('chart', `Chart ${spokenName}`, () => navigate({ tab: 'chart', measure: encodeMeasure({ name, parser, unit }) }))] })] }, i));
                }) })] }));
}
