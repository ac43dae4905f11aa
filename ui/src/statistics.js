import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The Chart tab: the count of lines or a statistic of a field, by group, over the whole range and over time. */
import { queryInstant } from './api';
import { saveCsv } from './download';
import { groupKey, isMeasurement, useFields } from './fieldlist';
import { formatCount } from './histogram';
import { ViewLink } from './link';
import { useLoad } from './load';
import { MetricChart } from './metric';
import { STATISTICS, decodeMeasure, encodeMeasure, formatQuantity, isCount, statisticQuery, } from './numbers';
import { Failure, Pending } from './report';
import { navigate, query, search, view } from './state';
import { Table } from './status';
import { plainText } from './terminal';
import { narrow } from './terms';
import { asWindow, formatDuration, niceStep, resolveRange } from './time';
const MAX_GROUPS = 10_000;
const MAX_ROWS = 100;
const MAX_CURVES = 10;
/** A percentile of fewer lines is mostly noise, so this chart has fewer points than others. */
const POINTS = 60;
/** The fields on offer are those of the newest lines. */
const OTHER_FIELDS = 'Missing? Search for its name';
const toMeasure = ({ name, parser, unit = 'number' }) => encodeMeasure({ name, parser, unit });
const columns = ({ statistic }) => [
    ...new Set(isCount(statistic) || statistic === 'sum'
        ? [statistic, 'count']
        : [statistic, 'p50', 'p95', 'p99', 'max', 'count']),
];
const describe = ({ statistic, measure }) => (measure ? `${statistic} of ${measure.name}` : 'Lines');
export function Statistics() {
    const { fields, errors } = useFields() ?? {};
    const { group: by, range } = view.value;
    const named = Object.hasOwn(STATISTICS, view.value.statistic) && view.value.statistic;
    const statistic = named || (view.value.measure ? 'p95' : 'count');
    const candidates = fields?.filter(({ unit }) => unit || isCount(statistic)) ?? [];
    const likeliest = isCount(statistic)
        ? (candidates.find(({ name }) => /user|addr|^ip|pod/.test(name)) ??
            candidates.find(({ cardinality }) => cardinality > 1))
        : (candidates.find((field) => isMeasurement(field) && /duration|latency|took|elapsed|time/i.test(field.name)) ??
            candidates.find(isMeasurement));
    const chosen = statistic === 'count'
        ? ''
        : view.value.measure || (candidates.length ? toMeasure(likeliest ?? candidates[0]) : '');
    const choice = { statistic, measure: chosen ? decodeMeasure(chosen) : undefined, by };
    const step = `${niceStep(resolveRange(range), POINTS)}s`;
    const choose = (next) => navigate({ statistic: next, measure: isCount(statistic) || next === 'count' ? '' : chosen });
    return (_jsxs("div", { class: "statistics", children: [_jsxs("div", { class: "toolbar", children: [_jsx(Select, { label: "Show", value: statistic, options: Object.keys(STATISTICS), onChange: choose }), statistic === 'count' ? ('of lines') : (_jsx(Select, { label: "of", name: "Field", value: chosen, hint: OTHER_FIELDS, options: candidates.map(toMeasure), onChange: (measure) => navigate({ measure }) })), _jsx(Select, { label: "grouped by", value: by, hint: OTHER_FIELDS, options: ['', ...(fields?.map(groupKey) ?? [])], onChange: (group) => navigate({ group, measure: chosen }) }), _jsx(ViewLink, { change: { query: statisticQuery(query.value, choice.measure, statistic, by, step).query }, children: "Edit as LogQL" })] }), _jsx(Failure, { name: "Fields to choose from", error: errors?.fields ?? errors?.labels }), chosen || statistic === 'count' ? (_jsx(Result, { choice: choice })) : !fields ? (_jsx(Pending, {})) : (!errors?.fields && (_jsx("p", { class: "empty", children: "The newest lines of this search have no numeric field, such as duration=35. To make one from plain text, click a placeholder in Patterns." })))] }));
}
function Result({ choice }) {
    const { statistic, measure, by } = choice;
    const { range } = view.value;
    const { value: groups, error, isLoading, } = useLoad((abort) => loadGroups(choice, resolveRange(range), abort), [query.value, choice, range]);
    if (isLoading)
        return _jsx(Pending, {});
    if (groups && !groups.length)
        return _jsx("p", { class: "empty", children: "No lines match in this time range." });
    // Without the groups, it is not known which of them to chart.
    if (!groups && by)
        return _jsx(Failure, { name: "Groups", error: error });
    const charted = groups && groups.length > MAX_CURVES ? groups.slice(0, MAX_CURVES).map(({ name }) => name) : undefined;
    return (_jsxs(_Fragment, { children: [groups ? _jsx(Summary, { choice: choice, groups: groups }) : _jsx(Failure, { name: "Whole time range", error: error }), _jsxs("h2", { children: [describe(choice), " per ", formatDuration(niceStep(resolveRange(range), POINTS)), measure?.unit === 'duration' && !isCount(statistic) && ', in seconds', charted && `, for the first ${MAX_CURVES} groups`] }), _jsx(MetricChart, { queryForStep: (step) => statisticQuery(query.value, measure, statistic, by, `${step}s`, charted).query, points: POINTS, hidesSources: true, isAdditive: isCount(statistic) || statistic === 'sum' })] }));
}
/** The options are fields as `name.parser…`, or other words. */
function Select(props) {
    return (_jsxs("label", { children: [props.label, _jsxs("select", { "aria-label": props.name ?? props.label, value: props.value, onChange: (event) => props.onChange(event.currentTarget.value), children: [[...new Set([...props.options, props.value])].map((option) => (_jsx("option", { value: option, children: option.split('.')[0] || 'nothing' }, option))), props.hint && _jsx("option", { disabled: true, children: props.hint })] })] }));
}
/** Returns the groups in descending order of the chosen statistic. */
async function loadGroups(choice, span, abort) {
    const { time, window } = asWindow(span);
    const results = await Promise.all(columns(choice).map(async (statistic) => {
        const { query: text, label } = statisticQuery(query.value, choice.measure, statistic, choice.by, window);
        const samples = await queryInstant(`topk(${MAX_GROUPS}, ${text})`, time, abort);
        return new Map(samples.map(([labels, value]) => [labels[label] ?? '', value]));
    }));
    return [...results[0].keys()].map((name) => ({ name, values: results.map((column) => column.get(name) ?? NaN) }));
}
function Summary({ choice, groups }) {
    const { measure, by } = choice;
    const [name, parser] = by.split('.');
    const statistics = columns(choice);
    const headers = [name || 'Group', ...statistics.map((statistic) => (statistic === 'count' ? 'Lines' : statistic))];
    const cut = groups.length > MAX_ROWS ? `the ${MAX_ROWS} highest of ` : '';
    const download = () => saveCsv([headers, ...groups.map(({ name, values }) => [name, ...values])], `${name || 'lines'}.csv`);
    return (_jsxs("section", { "aria-label": "Whole time range", children: [_jsxs("div", { class: "toolbar", children: [_jsxs("h2", { children: [describe(choice), " in the whole time range", groups.length > 1 &&
                                `, ${cut}${groups.length === MAX_GROUPS ? 'at least ' : ''}${formatCount(groups.length)} groups`] }), _jsx("button", { class: "link", onClick: download, children: "Download CSV" })] }), _jsx(Table, { headers: headers.map((header, i) => (i ? `#${header}` : header)), children: groups.slice(0, MAX_ROWS).map(({ name: value, values }) => (_jsxs("tr", { children: [_jsx("td", { children: value ? (_jsx(ViewLink, { title: "Show these lines", change: { tab: 'lines', query: narrow(search.value, { name, parser, value, isLabel: false }) }, children: plainText(value) })) : (_jsx("span", { class: "muted", children: by ? `no ${name}` : 'all lines' })) }), values.map((number, i) => (_jsx("td", { class: "number", children: !measure || isCount(statistics[i]) ? formatCount(number) : formatQuantity(number, measure.unit) })))] }, value))) })] }));
}
