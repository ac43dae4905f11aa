import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Patterns tab: the patterns of the current search, from `/api/v1/patterns`. */
import { useSignal } from '@preact/signals';
import { currentFields } from './fieldlist';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { isUnnamed } from './line';
import { parseLevel, parseQuery, quote } from './logql';
import { Examples, Nothing, OrderChoice, PatternText, Pending, Warnings, formatShare, showLines, useReport, } from './report';
import { nameSlot } from './slots';
import { navigate, search } from './state';
import { formatBytes } from './status';
import { plainText } from './terminal';
import { extend } from './terms';
import { SECOND, niceStep } from './time';
/** More than are rendered at first, because rare errors sort to the top. */
const MAX_PATTERNS = 2000;
const PAGE_SIZE = 200;
const MAX_SEARCH_LENGTH = 4000;
const SPARKLINE_BUCKETS = 24;
const isError = ({ level }) => Number(['error', 'critical'].includes(parseLevel(level)));
const ORDERS = {
    'Errors first': (a, b) => isError(b) - isError(a) || b.lines - a.lines,
    'Most lines': (a, b) => b.lines - a.lines,
    'Most bytes': (a, b) => b.bytes - a.bytes,
    Rarest: (a, b) => a.lines - b.lines,
};
export function Patterns() {
    const order = useSignal('Errors first');
    const shown = useSignal(PAGE_SIZE);
    const { report, span, error } = useReport('api/v1/patterns', (span) => ({ step: niceStep(span, 4 * SPARKLINE_BUCKETS), limit: MAX_PATTERNS }), []);
    if (!report)
        return _jsx(Pending, { name: "Patterns", error: error });
    if (!report.lines)
        return _jsx(Nothing, { text: "No lines match in this time range.", warnings: report.warnings });
    const { patterns, total_patterns: total } = report;
    return (_jsxs("div", { class: "report patterns", children: [_jsxs("div", { class: "toolbar", children: [_jsxs("p", { children: [_jsxs("b", { children: [formatCount(total), " pattern", total === 1 ? '' : 's'] }), ' ', "in ", formatCount(report.lines), " line", report.lines === 1 ? '' : 's', ", ", formatBytes(report.bytes), total > patterns.length && `. Only the ${formatCount(patterns.length)} most frequent are listed`, _jsx("span", { class: "muted", children: ". Click a placeholder to count its values." })] }), _jsx(OrderChoice, { names: Object.keys(ORDERS), order: order })] }), _jsx(Warnings, { warnings: report.warnings }), _jsx("ul", { "aria-label": "Patterns", children: [...patterns]
                    .sort(ORDERS[order.value])
                    .slice(0, shown.value)
                    .map((pattern) => (_jsx(PatternRow, { row: pattern, total: report.lines, span: span }, pattern.query))) }), patterns.length > shown.value && (_jsx("button", { class: "link omitted", onClick: () => (shown.value += PAGE_SIZE), children: "Show more patterns" }))] }));
}
function PatternRow({ row, total, span }) {
    const isOpen = useSignal(false);
    const level = parseLevel(row.level);
    // The server appends the filter that selects the pattern, and then one for each overlapping pattern.
    const filters = parseQuery(row.query).filters.map(({ text }) => text);
    const exclusions = filters
        .slice(filters.findLastIndex((text) => text.startsWith('|= pattern(')) + 1)
        .map((text) => text.replace('!= ', '-'));
    const lines = extend(search.value, [`pattern(${quote(row.pattern)})`, ...exclusions].join(' '));
    const show = () => showLines(lines.length > MAX_SEARCH_LENGTH ? row.query : lines, span.start, span.end);
    const exclude = () => navigate({ query: extend(search.value, `-pattern(${quote(row.pattern)})`) });
    const count = async (slot) => {
        const taken = (await currentFields()).fields.filter(({ parser }) => !parser).map(({ name }) => name);
        const { name, pattern } = nameSlot(row.pattern, slot, taken);
        navigate({
            query: extend(search.value, `pattern(${quote(pattern)})`),
            tab: 'chart',
            group: name,
            statistic: '',
            measure: '',
        });
    };
    // LogQL cannot negate a sequence of filters, so the lines of the overlapping patterns would disappear too.
    const overlaps = exclusions.length > 0;
    return (_jsxs("li", { class: `is-${level}`, children: [_jsxs("button", { class: "number", title: "Show these lines", onClick: show, children: [_jsx("b", { children: formatCount(row.lines) }), _jsx("span", { class: "visually-hidden", children: " lines" })] }), _jsx("span", { class: "number muted share", children: formatShare(row.lines, total) }), _jsx("span", { class: "number muted bytes", children: formatBytes(row.bytes) }), _jsx(Sparkline, { samples: row.histogram, range: span }), _jsxs("div", { children: [_jsx("div", { class: "pattern", title: "Show these lines", onClick: show, children: _jsx(PatternText, { pattern: row.pattern, level: level, onSlot: count }) }), !row.services.every(isUnnamed) && _jsx("p", { class: "services", children: plainText(row.services.join(', ')) }), isOpen.value && _jsx(Examples, { examples: row.examples })] }), _jsxs("span", { class: "tools", children: [_jsx("button", { title: "Examples", "aria-label": "Examples", "aria-expanded": isOpen.value, onClick: () => (isOpen.value = !isOpen.value), children: _jsx(Icon, { name: isOpen.value ? 'down' : 'right' }) }), _jsx("button", { title: overlaps ? 'Cannot be excluded without hiding lines of other patterns' : 'Exclude these lines', "aria-label": "Exclude these lines", disabled: overlaps, onClick: exclude, children: _jsx(Icon, { name: "exclude" }) })] })] }));
}
/** A small bar chart of counts over the time range. */
export function Sparkline({ samples, range, }) {
    const [start, end] = [Number(range.start / SECOND), Number(range.end / SECOND)];
    const buckets = new Array(SPARKLINE_BUCKETS).fill(0);
    for (const [time, count] of samples) {
        buckets[Math.max(0, Math.min(SPARKLINE_BUCKETS - 1, Math.floor(((time - start) / (end - start)) * SPARKLINE_BUCKETS)))] += count;
    }
    const maxCount = Math.max(1, ...buckets);
    const bars = buckets
        .map((count, i) => (count ? `M${i * 4 + 1.5} 18v-${Math.max(1.5, (count / maxCount) * 16)}` : ''))
        .join('');
    return (_jsx("svg", { class: "sparkline", viewBox: `0 0 ${SPARKLINE_BUCKETS * 4} 18`, preserveAspectRatio: "none", "aria-hidden": "true", children: _jsx("path", { d: bars, stroke: "currentColor", "stroke-width": "3" }) }));
}
