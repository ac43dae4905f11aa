import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Compare tab: how the current search differs from a baseline, from `/api/v1/compare`. */
import { useSignal } from '@preact/signals';
import { rfc3339ToNanos } from './api';
import { formatCount } from './histogram';
import { extractSelector, parseLevel, parseQuery } from './logql';
import { Patterns } from './patterns';
import { Examples, Failure, PatternText, Pending, Warnings, formatShare, showLines, useReport, } from './report';
import { navigate, query, utc, view } from './state';
import { plainText } from './terminal';
import { SECOND, formatDuration, formatRange, now, parseTime, resolveRange } from './time';
import { NO_BASELINE } from './view';
const DAY = 86400n * SECOND;
export function Compare() {
    const { baseline, baselineFrom, baselineTo } = view.value;
    // A time that does not parse is sent as it is, so that the server reports it.
    const resolve = (time) => parseTime(time, now()) ?? time;
    const { report, error, span, params } = useReport('api/v1/compare', () => ({ baseline, baseline_start: resolve(baselineFrom), baseline_end: resolve(baselineTo) }), [baseline, baselineFrom, baselineTo]);
    return (_jsxs("div", { class: "report compare", children: [_jsx("div", { class: "toolbar", children: _jsx(BaselinePicker, {}) }), report && _jsx(Sides, { report: report }), !report ? (_jsx(Pending, { name: "Comparison", error: error })) : report.status === 'compared' ? (_jsx(Differences, { report: report })) : report.status === 'empty_baseline' ? (_jsxs(_Fragment, { children: [_jsx(Warnings, { warnings: report.warnings.slice(1) }), parseQuery(query.value).filters.some(({ kind }) => kind === 'text' || kind === 'field') ? (_jsx(WholeStreams, { span: span, params: params })) : (_jsx(SelectionPatterns, {}))] })) : (_jsxs("div", { class: "empty", children: [_jsx("h2", { children: "The selection is empty" }), _jsx("p", { children: "No lines match the search in this time range." }), _jsx(Warnings, { warnings: report.warnings.slice(1) })] }))] }));
}
/** Compares without the filters, which leave no baseline if they select something new, such as an alert's errors. */
function WholeStreams({ span, params }) {
    const { baseline } = view.value;
    const selector = extractSelector(query.value);
    const { report, error } = useReport('api/v1/compare', () => ({ ...params, ...span, query: selector, baseline: baseline && extractSelector(baseline) }), []);
    if (!report && !error)
        return _jsx(Pending, {});
    if (!report?.patterns.length && !report?.fields.length)
        return (_jsxs(_Fragment, { children: [_jsx(Failure, { name: "Comparison without the filters", error: error }), _jsx(SelectionPatterns, {})] }));
    return (_jsxs(_Fragment, { children: [_jsxs("p", { class: "note", children: [_jsx("b", { children: "The baseline is empty:" }), " none of its lines pass the filters. Below, all lines of", ' ', _jsx("code", { children: selector }), " are compared instead."] }), _jsx(Sides, { report: report }), _jsx(Differences, { report: report })] }));
}
const SelectionPatterns = () => (_jsxs(_Fragment, { children: [_jsxs("p", { class: "note", children: [_jsx("b", { children: "The baseline is empty." }), " Choose another one above. These are the patterns of the selection."] }), _jsx(Patterns, {})] }));
function BaselinePicker() {
    const { range, baseline, baselineFrom, baselineTo } = view.value;
    const isEditing = useSignal(false);
    const { start, end } = resolveRange(range);
    // Shifting fixes the selection too, because the two would drift apart in a range that ends now.
    const shifted = (offset) => ({
        range: { from: String(start), to: String(end) },
        baselineFrom: String(start - offset),
        baselineTo: String(end - offset),
    });
    const presets = { 'Previous period': NO_BASELINE, Yesterday: shifted(DAY), 'Last week': shifted(7n * DAY) };
    const hasQuery = isEditing.value || baseline !== '';
    const isChosen = (preset) => !hasQuery && preset.baselineFrom === baselineFrom && preset.baselineTo === baselineTo;
    return (_jsxs("div", { class: "choices", role: "group", "aria-label": "Baseline", children: [_jsx("span", { class: "muted", children: "Compare with" }), !hasQuery && !Object.values(presets).some(isChosen) && (_jsx("button", { "aria-pressed": true, children: resolveRange({ from: baselineFrom, to: baselineTo }).end > start ? 'Surrounding time' : 'Chosen time' })), Object.entries(presets).map(([name, preset]) => (_jsx("button", { "aria-pressed": isChosen(preset), onClick: () => {
                    isEditing.value = false;
                    navigate({ ...NO_BASELINE, ...preset });
                }, children: name }, name))), _jsx("button", { "aria-pressed": hasQuery, onClick: () => (isEditing.value = true), children: "Another query" }), hasQuery && (_jsxs("form", { onSubmit: (event) => {
                    event.preventDefault();
                    const text = String(new FormData(event.currentTarget).get('baseline')).trim();
                    navigate({ ...(baseline ? {} : NO_BASELINE), baseline: text });
                }, children: [_jsx("input", { name: "baseline", "aria-label": "Baseline query", spellcheck: false, defaultValue: baseline || query.value }), _jsx("button", { class: "primary", children: "Apply" })] }, baseline))] }));
}
const formatFactor = (factor) => `${factor < 10 ? factor.toFixed(1) : formatCount(Math.round(factor))}×`;
function Sides({ report: { selection, baseline, status } }) {
    const isSameQuery = selection.query === baseline.query;
    const factor = isSameQuery
        ? selection.lines / selection.seconds / (baseline.lines / baseline.seconds)
        : selection.lines / baseline.lines;
    const side = (name, { lines, seconds, ranges, query }) => (_jsxs("div", { children: [_jsxs("dt", { children: [_jsx("i", { class: `dot ${name.toLowerCase()}-color` }), name] }), _jsxs("dd", { children: [_jsxs("b", { children: [formatCount(lines), " line", lines === 1 ? '' : 's'] }), ' ', "in ", formatDuration(seconds), _jsx("span", { class: "muted", children: ranges.map(({ start, end }) => formatRange({ from: start, to: end }, utc.value)).join(' and ') }), !isSameQuery && _jsx("code", { children: query })] })] }));
    return (_jsxs("dl", { class: "sides", children: [side('Selection', selection), side('Baseline', baseline), status === 'compared' && (_jsxs("div", { children: [_jsx("dt", { children: "Volume" }), _jsxs("dd", { children: [_jsx("b", { children: Math.abs(Math.log(factor)) < 0.1
                                    ? 'About the same'
                                    : factor > 1
                                        ? `${formatFactor(factor)} more`
                                        : `${formatFactor(1 / factor)} less` }), _jsx("span", { class: "muted", children: isSameQuery ? 'lines per second' : 'lines in total' })] })] }))] }));
}
const open = ({ query, start, end }) => showLines(query, rfc3339ToNanos(start), rfc3339ToNanos(end));
function Differences({ report }) {
    const { patterns, fields } = report;
    const omitted = (count) => count > 0 && _jsxs("p", { class: "omitted muted", children: [formatCount(count), " more are not listed."] });
    return (_jsxs(_Fragment, { children: [!patterns.length && !fields.length && (_jsxs("div", { class: "empty", children: [_jsx("h2", { children: "No differences" }), _jsx("p", { children: "Both sides have the same patterns, labels and fields, in similar proportions." })] })), _jsxs("div", { class: "differences", children: [patterns.length > 0 && (_jsxs("section", { class: "changed-patterns", children: [_jsx("h2", { children: "Patterns that changed" }), _jsx("ul", { "aria-label": "Patterns that changed", children: patterns.map((row) => (_jsx(PatternRow, { row: row, report: report }, row.query))) }), omitted(report.omitted_patterns)] })), fields.length > 0 && (_jsxs("section", { class: "changed-fields", children: [_jsx("h2", { children: "Labels and fields that stand out" }), _jsx("ul", { "aria-label": "Labels and fields that stand out", children: fields.map((row) => (_jsx(FieldRow, { row: row, report: report }, row.query))) }), omitted(report.omitted_fields)] }))] }), _jsx("div", { class: "footnotes", children: _jsx(Warnings, { warnings: report.warnings }) })] }));
}
/** Formats lines per second in the unit that suits `reference`, so that two rates can be compared at a glance. */
function formatRate(rate, reference) {
    const [seconds, unit] = reference >= 1 ? [1, 's'] : reference >= 1 / 60 ? [60, 'min'] : [3600, 'h'];
    const count = rate * seconds;
    return `${count >= 100 ? formatCount(Math.round(count)) : Number(count.toPrecision(2))}/${unit}`;
}
function PatternRow({ row, report: { selection, baseline } }) {
    const { change, lines, expected_lines: expected, pattern, examples } = row;
    const level = parseLevel(row.level);
    const factor = change === 'more' ? lines / expected : change === 'less' ? expected / lines : 0;
    // The sides differ in length, so their counts cannot be compared. Different queries need not cover time evenly.
    const describe = (count) => selection.query === baseline.query
        ? formatRate(count / selection.seconds, Math.max(lines, expected) / selection.seconds)
        : formatCount(count < 10 ? Number(count.toFixed(1)) : Math.round(count));
    return (_jsxs("li", { class: ['new', 'began', 'more'].includes(change) ? `is-${level}` : '', children: [_jsx("span", { class: `change ${change}`, title: `Without a change, about ${Math.round(expected)} lines were expected`, children: factor ? `${formatFactor(factor)} ${change}` : change }), _jsxs("span", { class: "number", title: `${formatCount(lines)} lines, and ${formatCount(row.baseline_lines)} in the baseline`, children: [_jsx("b", { children: describe(lines) }), _jsx("small", { children: change === 'began' ? 'late in baseline' : `expected ${describe(expected)}` })] }), _jsxs("div", { children: [_jsx("button", { class: "pattern", title: "Show these lines", onClick: () => open(row), children: _jsx(PatternText, { pattern: pattern, level: level }) }), row.settings.length > 0 && (_jsx("p", { class: "origin", children: row.settings.map(({ name, value, baseline_value }) => (_jsxs("code", { children: [name, ": ", baseline_value, " \u2192 ", _jsx("b", { children: value })] }, name))) })), row.labels.length > 0 && (_jsxs("p", { class: "origin", children: [_jsx("span", { class: "muted", children: "from" }), row.labels.map(({ name, value }) => (_jsxs("code", { children: [name, "=", _jsx("b", { children: plainText(value) })] }, name)))] })), examples[0]?.line !== pattern && _jsx(Examples, { examples: examples.slice(0, 1) })] })] }));
}
function FieldRow({ row, report }) {
    const bar = (side, lines) => (_jsxs("span", { class: "proportion", title: `Share of the ${side}'s lines`, children: [_jsx("span", { class: "track", children: _jsx("i", { class: `${side}-color`, style: { width: `${(100 * lines) / report[side].lines}%` } }) }), _jsx("span", { class: "visually-hidden", children: side }), _jsx("span", { class: "number", children: formatShare(lines, report[side].lines) }), _jsxs("span", { class: "number muted", children: [row.estimated && '≈ ', formatCount(lines)] })] }));
    return (_jsxs("li", { children: [_jsxs("p", { children: [_jsxs("button", { class: "pattern", title: "Show these lines", onClick: () => open(row), children: [row.name, row.operator === '=' ? '=' : ` ${row.operator} `, _jsx("b", { children: plainText(row.value) })] }), row.change !== 'more' && _jsx("span", { class: `change ${row.change}`, children: row.change })] }), bar('selection', row.lines), bar('baseline', row.baseline_lines)] }));
}
