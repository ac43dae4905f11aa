import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The distribution and the percentiles of a numeric field, in the sidebar. */
import { queryInstant } from './api';
import { formatCount } from './histogram';
import { ViewLink } from './link';
import { useLoad } from './load';
import { distributionQuery, encodeMeasure, formatQuantity, statisticQuery, } from './numbers';
import { Failure } from './report';
import { query, view } from './state';
import { isPlainName } from './terms';
import { asWindow, resolveRange } from './time';
const SHOWN = ['min', 'p50', 'p95', 'p99', 'max'];
const BUCKETS = 24;
async function loadDistribution(logQuery, measure, span, abort) {
    const { time, window } = asWindow(span);
    const values = await Promise.all(SHOWN.map(async (statistic) => {
        const samples = await queryInstant(statisticQuery(logQuery, measure, statistic, '', window).query, time, abort);
        return samples.at(0)?.[1] ?? NaN;
    }));
    // The last bucket has the outliers, which would otherwise squeeze everything else into the first.
    const [min, , , p99, max] = values;
    const buckets = { low: min, width: ((p99 > min ? p99 : max) - min) / (BUCKETS - 1), count: BUCKETS };
    if (!(buckets.width > 0 && Number.isFinite(buckets.width)))
        return { values, buckets, counts: [] };
    const counts = new Array(BUCKETS).fill(0);
    for (const [{ _bucket }, count] of await queryInstant(distributionQuery(logQuery, measure, buckets, window), time, abort))
        counts[Math.max(0, Number(_bucket) || 0)] += count;
    return { values, buckets, counts };
}
export function Distribution({ measure }) {
    const { name, unit } = measure;
    const { range, columns } = view.value;
    const { value, error } = useLoad((abort) => loadDistribution(query.value, measure, resolveRange(range), abort), [query.value, measure, range]);
    if (error)
        return _jsx(Failure, { error: error });
    if (!value)
        return _jsx("p", { class: "muted", children: "Computing\u2026" });
    const { values, buckets, counts } = value;
    const bound = (index) => formatQuantity(buckets.low + index * buckets.width, unit);
    const describe = (index) => `${bound(index)} ${index < BUCKETS - 1 ? `to ${bound(index + 1)}` : 'or more'}`;
    const highest = Math.max(...counts);
    return (_jsxs("div", { class: "distribution", children: [counts.length > 0 && (_jsxs("div", { role: "img", "aria-label": `Distribution of ${name}. Most values are ${describe(counts.indexOf(highest))}.`, children: [_jsx("div", { class: "buckets", children: counts.map((count, i) => (_jsx("span", { title: `${describe(i)}: ${formatCount(count)} lines`, children: count > 0 && _jsx("i", { style: { height: `${(100 * count) / highest}%` } }) }, i))) }), _jsxs("div", { class: "bounds", children: [_jsx("small", { children: bound(0) }), _jsxs("small", { children: ["\u2265 ", bound(BUCKETS - 1)] })] })] })), _jsx("dl", { children: SHOWN.map((statistic, i) => (_jsxs("div", { children: [_jsx("dt", { children: statistic }), _jsx("dd", { class: "number", children: Number.isNaN(values[i]) ? '–' : formatQuantity(values[i], unit) })] }, statistic))) }), _jsx(ViewLink, { change: { tab: 'chart', measure: encodeMeasure(measure) }, children: "Chart and group" }), isPlainName(name) && (_jsx(ViewLink, { change: { tab: 'lines', sort: `-${name}`, columns: [...new Set([...columns, name])] }, children: "Lines with the highest values" }))] }));
}
