/** Numeric fields: their values, and the queries for their statistics. */
import { appendStage, escapeRegExp, exposeField, extractLogQuery, quote } from './logql';
import { formatValue } from './scale';
export const encodeMeasure = ({ name, parser = '', unit }) => `${name}.${parser}.${unit}`;
export function decodeMeasure(text) {
    const [name, parser, unit] = text.split('.');
    return { name, parser: parser || undefined, unit: unit === 'duration' || unit === 'bytes' ? unit : 'number' };
}
/** The start of the call that computes each statistic. */
export const STATISTICS = {
    count: 'count_over_time(',
    'distinct count': 'count_over_time(',
    sum: 'sum_over_time(',
    min: 'min_over_time(',
    average: 'avg_over_time(',
    p50: 'quantile_over_time(0.5, ',
    p90: 'quantile_over_time(0.9, ',
    p95: 'quantile_over_time(0.95, ',
    p99: 'quantile_over_time(0.99, ',
    max: 'max_over_time(',
};
const SECONDS = { ns: 1e-9, us: 1e-6, µs: 1e-6, ms: 1e-3, s: 1, m: 60, h: 3600 };
const DURATION_PART = /(\d+\.?\d*)(ns|us|µs|ms|s|m|h)/g;
/** Reads a number, a duration such as `1m30s` in seconds, or a size such as `2 MiB` in bytes. */
export function parseQuantity(text) {
    if (/^[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?$/i.test(text))
        return { value: Number(text), unit: 'number' };
    if (text && !text.replace(DURATION_PART, '')) {
        const parts = [...text.matchAll(DURATION_PART)].map(([, count, unit]) => Number(count) * SECONDS[unit]);
        return { value: parts.reduce((sum, part) => sum + part), unit: 'duration' };
    }
    const [, count, prefix, binary] = text.toLowerCase().match(/^(\d+\.?\d*) ?([kmgt]?)(i?)b$/) ?? [];
    if (!count)
        return undefined;
    return {
        value: Number(count) * (binary ? 1024 : 1000) ** ['', 'k', 'm', 'g', 't'].indexOf(prefix),
        unit: 'bytes',
    };
}
export function formatQuantity(value, unit) {
    const scales = {
        number: [],
        duration: [
            [3600, 'h'],
            [1, 's'],
            [1e-3, 'ms'],
            [1e-6, 'µs'],
            [1e-9, 'ns'],
        ],
        bytes: [
            [1e9, 'GB'],
            [1e6, 'MB'],
            [1e3, 'kB'],
            [1, 'B'],
        ],
    };
    const [scale, suffix] = scales[unit].find(([scale]) => Math.abs(value) >= scale) ?? [1, ''];
    return formatValue(value / scale) + suffix;
}
/** Returns the lines of `logQuery` with a label for each field. A line that the parser rejects merely lacks them. */
function withLabels(logQuery, fields) {
    let query = extractLogQuery(logQuery);
    const labels = fields.map(({ name, parser }) => {
        const exposed = exposeField(query, name, parser);
        query = exposed.query;
        return exposed.label;
    });
    return { query: `${query} | drop __error__, __error_details__`, labels };
}
/**
 * Returns a query for a statistic in each `window`. Without a `measure`, it counts all lines. `by` is a field as `name.parser`, or
 * empty. `label` has its values, which are only `groups` if those are given.
 */
export function statisticQuery(logQuery, measure, statistic, by, window, groups) {
    const [name, parser] = by.split('.');
    const { query, labels } = withLabels(logQuery, [...(by ? [{ name, parser }] : []), ...(measure ? [measure] : [])]);
    const label = by && labels[0];
    const field = labels.at(-1);
    let lines = query;
    if (by && groups)
        lines += ` | ${label}=~${quote(groups.map(escapeRegExp).join('|'))}`;
    if (measure && isCount(statistic))
        lines += ` | ${field}!=""`;
    else if (measure)
        lines += ` | unwrap ${measure.unit === 'number' ? field : `${measure.unit}(${field})`} | __error__=""`;
    const values = `${STATISTICS[statistic]}${lines} [${window}])`;
    if (statistic === 'distinct count')
        return { query: `count by (${label}) (sum by (${[...new Set(labels)]}) (${values}))`, label };
    return {
        query: statistic === 'count' || statistic === 'sum' ? `sum by (${label}) (${values})` : `${values} by (${label})`,
        label,
    };
}
export const isCount = (statistic) => statistic.endsWith('count');
/** Returns a query that counts the values by the label `_bucket`. */
export function distributionQuery(logQuery, measure, { low, width, count }, window) {
    const { query, labels } = withLabels(logQuery, [measure]);
    const value = `(${measure.unit === 'number' ? 'float64' : measure.unit} .${labels[0]})`;
    const template = `{{ minf ${count - 1} (floor (divf (subf ${value} ${low}) ${width})) }}`;
    const numbers = appendStage(query, `| ${labels[0]}=~"[-+.0-9].*" | label_format _bucket=${quote(template)}`);
    return `sum by (_bucket) (count_over_time(${numbers} | __error__="" [${window}]))`;
}
