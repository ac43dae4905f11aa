/** The labels and fields of the current search, which the sidebar, the Chart tab and the completions share. */
import * as api from './api';
import { useLoad } from './load';
import { extractSelector } from './logql';
import { slotNames } from './slots';
import { query, refreshCount, view } from './state';
import { resolveRange } from './time';
/** Listed first, in this order. */
export const PREFERRED_LABELS = ['app', 'service_name', 'job', 'namespace', 'container', 'filename'];
/** The first that finds a field counts. Within prose, `logfmt` may misread a value that `field` reads. */
const PARSERS = ['json', 'field', 'logfmt'];
const UNITS = { int: 'number', float: 'number', duration: 'duration', bytes: 'bytes' };
const rank = (name) => PREFERRED_LABELS.indexOf(name) + 1 || 99;
/** Returns the field as the parameter `by` names it. */
export const groupKey = ({ name, parser }) => (parser ? `${name}.${parser}` : name);
async function loadFields() {
    const errors = {};
    const fail = (part) => (error) => {
        errors[part] = error.message;
        return [];
    };
    const { start, end } = resolveRange(view.value.range);
    const [labels, fields] = await Promise.all([
        api.streamLabels(extractSelector(query.value), start, end).catch(fail('labels')),
        api.detectedFields(query.value, start, end).catch(fail('fields')),
    ]);
    const merged = labels.map(({ label, cardinality }) => ({
        name: label,
        cardinality,
        isLabel: true,
        isAlsoField: fields.some((field) => field.label === label),
    }));
    merged.sort((a, b) => rank(a.name) - rank(b.name) || (a.name < b.name ? -1 : 1));
    const slots = slotNames(view.value.query);
    const names = new Set(merged.map(({ name }) => name));
    for (const { label, cardinality, parsers, type, jsonPath } of fields) {
        const isRenamed = jsonPath?.some((key) => /[^\w.-]/.test(key));
        // Skip `level`: `detected_level` has the same information in normalized form.
        if (!names.has(label) && label !== 'level')
            merged.push({
                name: label,
                cardinality,
                isLabel: false,
                parser: slots.includes(label)
                    ? undefined
                    : PARSERS.filter((name) => parsers?.includes(name)).join('+') || undefined,
                unit: UNITS[type],
                isInteger: type === 'int',
                isRenamed,
            });
    }
    return { fields: merged, errors };
}
let cached;
export function currentFields() {
    const key = JSON.stringify([query.value, view.value.range, refreshCount.value]);
    if (cached?.key !== key)
        cached = { key, fields: loadFields() };
    return cached.fields;
}
/** Returns the fields of the previous search until those of the current one are known. */
export const useFields = () => useLoad(currentFields, [query.value, view.value.range]).value;
/** Returns true for a number that measures something, as opposed to a code, an ID or a point in time. */
export const isMeasurement = ({ name, unit, cardinality, isInteger }) => !!unit &&
    (unit !== 'number' || cardinality > 10) &&
    !(isInteger && /(^|_)time$/.test(name)) &&
    !/((^|_)(id|pid|port|code|status|line|ts|timestamp)|Id|ID)$/.test(name);
