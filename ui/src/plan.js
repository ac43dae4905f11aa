import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
import { explainLogs } from './api';
import { formatCount } from './histogram';
import { useLoad } from './load';
import { Failure } from './report';
import { query, showsPlan, view } from './state';
import { formatBytes } from './status';
import { resolveRange } from './time';
/** The default limit of `skald query`, so that both show the same plan. */
const LINE_LIMIT = 100;
/** Shows `children` below the enclosing `.legend`, if the View menu asks for the plan. */
export const PlanDisclosure = ({ children }) => showsPlan.value ? (_jsx("section", { class: "plan", "aria-label": "Query plan", tabIndex: 0, children: children })) : null;
/** Runs the current log query again, because the endpoint that the log list uses returns no plan. */
export function LogPlan() {
    const { range } = view.value;
    const { value, error, isLoading } = useLoad((abort) => explainLogs({ query: query.value, ...resolveRange(range), limit: LINE_LIMIT, direction: 'backward' }, abort), [query.value, range]);
    if (error)
        return _jsx(Failure, { name: "Query plan", error: error });
    if (!value || isLoading)
        return _jsx("p", { role: "status", children: "Running the query\u2026" });
    return _jsx(PlanTables, { plan: value, caption: `Steps to find the newest ${LINE_LIMIT} lines` });
}
const formatMillis = (seconds) => `${(seconds * 1000).toFixed(1)} ms`;
/** Most steps report only some of the numbers, so a zero is shown as a dash. */
const numberCell = (value, format = formatCount) => _jsx("td", { class: "number", children: value ? format(value) : '–' });
export function PlanTables({ plan, caption }) {
    return (_jsxs(_Fragment, { children: [_jsxs("table", { children: [_jsx("caption", { children: caption }), _jsx("thead", { children: _jsxs("tr", { children: [_jsx("th", { children: "Step" }), ['Blocks', 'Pages', 'Rows', 'Bytes', 'Time'].map((name) => (_jsx("th", { class: "number", children: name }, name)))] }) }), _jsx("tbody", { children: plan.steps.map(({ step, blocks, pages, rows, bytes, seconds }) => (_jsxs("tr", { children: [_jsx("th", { scope: "row", children: step }), numberCell(blocks), numberCell(pages), numberCell(rows), numberCell(bytes, formatBytes), numberCell(seconds, formatMillis)] }, step))) })] }), plan.rejections.length > 0 && (_jsxs("table", { children: [_jsx("caption", { children: "Cheaper steps that were rejected" }), _jsx("thead", { children: _jsxs("tr", { children: [_jsx("th", { children: "Step" }), _jsx("th", { class: "number", children: "Blocks" }), _jsx("th", { children: "Reason" })] }) }), _jsx("tbody", { children: plan.rejections.map(({ step, reason, blocks }) => (_jsxs("tr", { children: [_jsx("th", { scope: "row", children: step }), numberCell(blocks), _jsx("td", { children: reason })] }, `${step} ${reason}`))) })] }))] }));
}
