import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The Errors tab: the kinds of error of the current search, from `/api/v1/errors`. */
import { useSignal } from '@preact/signals';
import { formatMoment } from './diagnosis';
import { formatCount } from './histogram';
import { isUnnamed } from './line';
import { NotifyButton } from './notify';
import { Sparkline } from './patterns';
import { Failure, OrderChoice, Pending, Warnings, showLines, useReport } from './report';
import { StackTrace } from './stacktrace';
import { following, search, view } from './state';
import { plainText } from './terminal';
import { extend } from './terms';
import { isLive, niceStep } from './time';
const MAX_KINDS = 1000;
const PAGE_SIZE = 100;
const HISTOGRAM_STEPS = 96;
const FIRST_REFRESH_MS = 200;
const LIVE_REFRESH_MS = 15_000;
const JAVA_PACKAGE = /(?<= in )([a-z][\w…]*\.)+(?=[A-Z]\S* \()/;
const ORDERS = {
    'New first': (a, b) => Number(b.is_new) - Number(a.is_new),
    'Most frequent': (a, b) => b.count - a.count,
    'Exceptions first': (a, b) => Number(!a.exceptions.length) - Number(!b.exceptions.length),
    Latest: (a, b) => Date.parse(b.last) - Date.parse(a.last),
};
export function Errors() {
    const order = useSignal('New first');
    const shown = useSignal(PAGE_SIZE);
    const liveRefreshMs = following.value && isLive(view.value.range) ? LIVE_REFRESH_MS : 0;
    // Telling what is new searches a week, which must not delay the list. It is left to the first refresh.
    const { report, span, error, isRefreshed } = useReport('api/v1/errors', (span, isRefresh) => ({
        step: niceStep(span, HISTOGRAM_STEPS),
        limit: MAX_KINDS,
        history_days: isRefresh ? '' : 0,
    }), [], ({ errors }, isRefreshed) => (errors && !isRefreshed ? FIRST_REFRESH_MS : liveRefreshMs));
    if (!report)
        return _jsx(Pending, { name: "Errors", error: error });
    const { errors, total_kinds: total, is_sampled, kinds, warnings } = report;
    return (_jsxs("div", { class: "report error-kinds", "aria-busy": errors > 0 && !isRefreshed, children: [_jsxs("div", { class: "toolbar", children: [_jsxs("p", { children: [_jsxs("b", { children: [formatCount(total), " kind", total === 1 ? '' : 's'] }), ' ', "in ", is_sampled && 'about ', formatCount(errors), " error", errors === 1 ? '' : 's', errors > 0 && '. The lines of one stack trace are one error.', total > kinds.length &&
                                ` Only ${formatCount(kinds.length)} kinds are listed: the new and the most frequent.`] }), _jsx(OrderChoice, { names: Object.keys(ORDERS), order: order })] }), _jsx(Failure, { name: "Errors, and which of them are new", error: error, isStale: true }), _jsx(Warnings, { warnings: warnings }), !errors && (_jsx("p", { class: "empty", children: "No line of this search and time range has a stack trace, or the level error. For logs without levels, see Patterns, or search for status:5xx." })), _jsx("ul", { "aria-label": "Errors", children: kinds
                    .toSorted(ORDERS[order.value])
                    .slice(0, shown.value)
                    .map((kind) => (_jsx(KindRow, { kind: kind, span: span }, `${kind.service} ${kind.signature}`))) }), kinds.length > shown.value && (_jsx("button", { class: "link omitted", onClick: () => (shown.value += PAGE_SIZE), children: "Show more kinds" }))] }));
}
function KindRow({ kind, span }) {
    const { signature, service, message, exceptions, count } = kind;
    const isOpen = useSignal(false);
    const lines = extend(search.value, kind.search);
    const [first, last] = [kind.first, kind.last].map((time) => formatMoment(time, span));
    const details = [
        exceptions[0] ?? message,
        ...exceptions
            .slice(1)
            .slice(-1)
            .map((cause) => `Root cause: ${cause}`),
    ];
    return (_jsxs("li", { children: [_jsxs("b", { class: "number", title: kind.is_sampled ? 'Estimated from a sample' : undefined, children: [kind.is_sampled && '~', formatCount(count)] }), _jsx(Sparkline, { samples: kind.histogram, range: span }), _jsxs("div", { children: [_jsxs("button", { class: "pattern", title: "Show these lines", onClick: () => showLines(`${lines} ${kind.exact_term}`.trim(), span.start, span.end), children: [kind.is_new && (_jsx("b", { class: "new", title: "Its service did not log it in the week before this time range", children: "new" })), _jsx("b", { children: plainText(signature).replace(JAVA_PACKAGE, '') || 'No message' })] }), details
                        .filter((text) => text !== signature)
                        .map((text) => (_jsx("p", { class: "detail", children: plainText(text) }))), _jsxs("div", { class: "services", children: [!isUnnamed(service) && _jsx("b", { children: plainText(service) }), _jsx("span", { children: first === last ? last : `${first} to ${last}` }), _jsx("button", { class: "link", "aria-expanded": isOpen.value, onClick: () => (isOpen.value = !isOpen.value), children: exceptions.length ? 'Stack trace' : 'Example' }), _jsx(NotifyButton, { class: "link", preset: { name: plainText(signature), search: lines, condition: 'any' } })] })] }), isOpen.value && _jsx(StackTrace, { text: kind.example })] }));
}
