import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Any numeric field of runs as columns of their list, from `/api/v1/curves`. */
import { useSignal } from '@preact/signals';
import { get } from './api';
import { runKey, runRange } from './diagnosis';
import { useLoad } from './load';
import { Failure } from './report';
import { navigate, view } from './state';
/** The number of runs whose fields are offered. */
const SURVEYED_RUNS = 6;
const CONCURRENT_RUNS = 4;
const MAX_WARNINGS = 3;
export const isLowerBetter = (field) => /loss|err|perplexity|ppl|(^|_)(wer|cer|mae|r?mse|fid|nll|bp[bc])($|_)/.test(field);
function loadCurve(run, field, abort) {
    const { from, to } = runRange(run);
    return get('api/v1/curves', abort, { query: run.query, start: from, end: to, field, x: 'index' });
}
/** Reads the chosen fields of a few runs at a time, each once unless the run has logged more. */
export function useMetrics(runs) {
    const fields = view.value.metrics;
    const known = useSignal(new Map());
    const metrics = (run, field) => known.value.get(`${field} ${runKey(run)}`);
    const read = async (run, field, abort) => {
        const key = `${field} ${runKey(run)}`;
        if (known.value.get(key)?.asOf === run.last)
            return;
        const { series, warnings } = await loadCurve(run, field, abort);
        const [{ last, points }] = series;
        const values = points.flatMap(({ y, min, max }) => [y, min, max]).filter((y) => typeof y === 'number');
        const best = values.length ? (isLowerBetter(field) ? Math.min : Math.max)(...values) : null;
        known.value = new Map(known.value).set(key, {
            last: typeof last === 'number' ? last : null,
            best,
            asOf: run.last,
            // The table shows a dash for a run without the field.
            warnings: points.length ? warnings.map((text) => text.replace(/^query 1/, `run ${run.id}`)) : [],
        });
    };
    const { error } = useLoad(async (abort) => {
        for (let i = 0; i < runs.length; i += CONCURRENT_RUNS)
            for (const field of fields)
                await Promise.all(runs.slice(i, i + CONCURRENT_RUNS).map((run) => read(run, field, abort)));
    }, [fields, runs.map((run) => [runKey(run), run.last])]);
    const unread = runs.filter((run) => fields.some((field) => !metrics(run, field))).length;
    const warnings = runs.flatMap((run) => fields.flatMap((field) => known.value.get(`${field} ${runKey(run)}`)?.warnings ?? []));
    const notes = unread && !error
        ? [`reading the metrics of ${unread} more runs`]
        : [...new Set(warnings)].slice(0, MAX_WARNINGS);
    return { metrics, notes, error };
}
/** Adds or removes a field. It offers those of runs with different names. */
export function MetricChoice({ runs }) {
    const { metrics } = view.value;
    const trained = runs.toSorted((a, b) => Number(a.loss === null) - Number(b.loss === null));
    const names = trained.map(({ service, job_name }) => service + job_name);
    const surveyed = [...new Set([...trained.filter((_, i) => names.indexOf(names[i]) === i), ...trained])].slice(0, SURVEYED_RUNS);
    const { value: fields = [], error } = useLoad(async (abort) => {
        const reports = await Promise.all(surveyed.map((run) => loadCurve(run, '', abort)));
        return reports.flatMap(({ fields }) => fields);
    }, [view.value.runSearch, view.value.runStatus, !runs.length]);
    const toggle = (field) => metrics.includes(field)
        ? navigate({ metrics: metrics.filter((other) => other !== field) })
        : navigate({ metrics: [...metrics, field], runSort: isLowerBetter(field) ? `min ${field}` : `-max ${field}` });
    return (_jsxs(_Fragment, { children: [_jsxs("select", { "aria-label": "Add a metric", value: "", onChange: (event) => toggle(event.currentTarget.value), children: [_jsx("option", { value: "", children: "Add a metric\u2026" }), [...new Set([...metrics, ...fields])].map((field) => (_jsx("option", { value: field, children: metrics.includes(field) ? `Remove ${field}` : field }, field)))] }), _jsx(Failure, { name: "Metrics to add", error: error })] }));
}
