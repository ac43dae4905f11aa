import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Cost tab: stored bytes by service and pattern, and the rules that would save them. */
import { useSignal } from '@preact/signals';
import * as api from './api';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { useLoad } from './load';
import { extractSelector, matchAllSelector, parseLevel } from './logql';
import { Failure, Nothing, PatternText, Pending, Warnings, formatShare, useReport } from './report';
import { copyToClipboard, navigate, query, view } from './state';
import { formatBytes } from './status';
const SERVICE_NAME = 'service_name';
const groupName = ({ value }, by) => value || `(no ${by})`;
export function Cost() {
    const by = useSignal(SERVICE_NAME);
    const chosen = useSignal('');
    const selector = extractSelector(query.value);
    // The ranking scans no lines, so it is requested separately and shown first.
    const streams = { query: selector === matchAllSelector.value ? '' : selector, by: by.value };
    const { report, error, span } = useReport('api/v1/cost', () => ({ ...streams, patterns: 0 }), [by.value]);
    const labels = useLoad((abort) => api.labelNames(span.start, span.end, abort), [view.value.range]);
    const labelNames = labels.value?.filter((name) => !name.startsWith('__')) ?? [];
    if (!report)
        return _jsx(Pending, { name: "Cost", error: error });
    if (!report.groups.length)
        return _jsx(Nothing, { text: "No logs in this time range.", warnings: report.warnings });
    const [largest] = report.groups;
    const group = report.groups.find(({ query }) => query === chosen.value) ?? largest;
    return (_jsxs("div", { class: "cost", children: [_jsxs("section", { "aria-label": "Stored bytes", children: [_jsxs("h2", { children: [groupName(largest, report.by), " stores the most: ", formatShare(largest.stored_bytes, report.stored_bytes), ' ', "of ", formatBytes(report.stored_bytes)] }), _jsxs("p", { class: "muted", children: ["Compressed size of the logs in this time range, by", ' ', _jsx("select", { "aria-label": "Group by", value: by.value, onChange: (event) => (by.value = event.currentTarget.value), children: [...new Set([SERVICE_NAME, by.value, ...labelNames])].map((name) => (_jsx("option", { children: name }, name))) }), query.value.trim() !== selector && ' Only the stream selector of the search applies.'] }), _jsx(Failure, { name: "Labels to group by", ...labels }), _jsx(Warnings, { warnings: report.warnings }), _jsx(SizeTable, { name: report.by === SERVICE_NAME ? 'Service' : report.by, omitted: report.total_groups - report.groups.length, children: report.groups.map((row) => (_jsx(SizeRow, { size: row, total: report, isChosen: row === group, onChoose: () => (chosen.value = row.query), children: groupName(row, report.by) }, row.query))) }), report.estimated_bytes > 0 && (_jsx("p", { class: "muted", children: "\u2248 includes an estimate for lines that are not flushed to storage yet." }))] }), _jsx(Detail, { params: { ...streams, ...span }, group: group, shown: report }, group.query)] }));
}
/** The patterns of one group, and the savings for the chosen pattern and for the group. */
function Detail({ params, group, shown }) {
    const { report, error } = useReport('api/v1/cost', () => ({ ...params, group: group.query, patterns: 8, limit: 1 }), []);
    const chosen = useSignal(0);
    const [name, detail] = [groupName(group, shown.by), report?.detail];
    const pattern = detail?.patterns[chosen.value];
    return (_jsxs("section", { "aria-label": "Patterns and savings", children: [_jsxs("h2", { children: ["What ", name, " stores"] }), error ? (_jsx(Failure, { error: error })) : (_jsx("p", { class: "muted", children: report ? 'Sizes by pattern are estimated from a sample.' : 'Finding patterns…' })), _jsx(Warnings, { warnings: report?.warnings.filter((text) => !shown.warnings.includes(text)) ?? [] }), detail && (_jsxs(_Fragment, { children: [_jsx(SizeTable, { name: "Pattern", omitted: detail.total_patterns - detail.patterns.length, children: detail.patterns.map((row, index) => (_jsx(SizeRow, { size: row, total: detail, isChosen: row === pattern, onChoose: () => (chosen.value = index), children: _jsx("code", { class: `is-${parseLevel(row.level)}`, title: row.pattern, children: _jsx(PatternText, { pattern: row.pattern, level: parseLevel(row.level) }) }) }, row.query))) }), pattern && _jsx(Savings, { title: "Save on this pattern", query: pattern.query, savings: pattern.savings }), _jsx(Savings, { title: `Save on all of ${name}`, query: detail.query, savings: detail.savings })] }))] }));
}
function SizeTable({ name, omitted, children }) {
    return (_jsxs("div", { class: "sizes", children: [_jsxs("table", { children: [_jsx("thead", { children: _jsxs("tr", { children: [_jsx("th", { children: name }), ['Stored', 'Share', 'Raw', 'Lines'].map((header) => (_jsx("th", { class: "number", children: header }, header)))] }) }), _jsx("tbody", { children: children })] }), omitted > 0 && _jsxs("p", { class: "muted", children: ["and ", formatCount(omitted), " smaller"] })] }));
}
function SizeRow({ size, total, isChosen, onChoose, children }) {
    const share = formatShare(size.stored_bytes, total.stored_bytes);
    return (_jsxs("tr", { class: isChosen ? 'chosen' : '', onClick: onChoose, children: [_jsxs("td", { children: [_jsx("button", { "aria-pressed": isChosen, children: children }), _jsx("span", { class: "share", style: { width: share.replace('<', '') } })] }), _jsx("td", { class: "number", children: _jsxs("b", { children: [size.estimated_bytes > 0 && '≈ ', formatBytes(size.stored_bytes)] }) }), _jsx("td", { class: "number", children: share }), _jsx("td", { class: "number", children: formatBytes(size.raw_bytes) }), _jsx("td", { class: "number", children: formatCount(size.lines) })] }));
}
function Savings({ title, query, savings }) {
    return (_jsxs("section", { "aria-label": title, children: [_jsxs("div", { class: "heading", children: [_jsx("h3", { children: title }), _jsx("button", { class: "link", onClick: () => navigate({ query, tab: 'lines' }), children: "Show lines" })] }), !savings.length && _jsx("p", { class: "muted", children: "No rule can select these lines." }), savings.map(({ action, description, saved_bytes, snippet, cautions }) => (_jsxs("div", { class: "saving", children: [_jsxs("div", { class: "heading", children: [_jsxs("p", { children: [_jsxs("b", { children: [description, "."] }), " ", saved_bytes > 0 && `Saves about ${formatBytes(saved_bytes)}. `, _jsx("span", { class: "muted", children: "Add to the server's configuration." })] }), _jsxs("button", { class: "link", onClick: () => copyToClipboard(snippet, 'Snippet'), children: [_jsx(Icon, { name: "copy" }), "Copy ", action, " rule"] })] }), cautions.map((text) => (_jsx("p", { class: "caution", children: text }, text))), _jsx("pre", { children: snippet })] }, description)))] }));
}
