import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Sidebar that lists labels and fields with their values or their distribution. Clicking a value narrows the search. */
import { useSignal } from '@preact/signals';
import { fieldColumns } from './api';
import { Distribution } from './distribution';
import { PREFERRED_LABELS, groupKey, isMeasurement, useFields } from './fieldlist';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { useLoad } from './load';
import { extractSelector } from './logql';
import { Failure } from './report';
import { navigate, query, search, toggleColumn, view } from './state';
import { chosenValues } from './terms';
import { resolveRange } from './time';
import { Values } from './values';
/** Maximum number of fields listed per section. Users find the rest by searching. */
const MAX_FIELDS = 60;
/** Fraction of the stored entries that a field column must cover for the field to be marked. */
const MIN_COLUMN_COVERAGE = 0.5;
const FIELD_COLUMN_TOOLTIP = 'Field column: queries can filter and group by this field without reading log lines';
export function Fields() {
    const { fields: allFields, errors } = useFields() ?? {};
    const nameFilter = useSignal('');
    const selector = extractSelector(query.value);
    const { range } = view.value;
    const { value: coverage, error: columnsError } = useLoad((abort) => {
        const { start, end } = resolveRange(range);
        return fieldColumns(selector, start, end, abort);
    }, [selector, range]);
    /** A field whose name collides with a label has an `_extracted` suffix, but its column does not. */
    const hasFieldColumn = ({ name, parser }) => !!parser &&
        !parser.includes('field') &&
        (coverage?.[name.replace(/(_extracted)+$/, '')] ?? 0) >= MIN_COLUMN_COVERAGE;
    const matching = (allFields ?? []).filter(({ name }) => name.toLowerCase().includes(nameFilter.value.toLowerCase()));
    // A list of files is long, so it opens by itself only where nothing else tells the streams apart.
    const isWorthExpanding = (field) => chosenValues(search.value, field).length > 0 ||
        (field.cardinality > 1 && (field.name !== 'filename' || !view.value.query));
    const expandedName = PREFERRED_LABELS.find((name) => matching.some((field) => field.name === name && isWorthExpanding(field)));
    const groups = [
        ['Labels', matching.filter((f) => f.isLabel)],
        ['Detected fields', matching.filter((f) => !f.isLabel)],
    ];
    return (_jsxs("aside", { class: "fields", "aria-label": "Fields", children: [(allFields?.length ?? 0) > 12 && (_jsx("input", { type: "search", placeholder: "Find a field", "aria-label": "Find a field", value: nameFilter.value, onInput: (event) => (nameFilter.value = event.currentTarget.value) })), !allFields && _jsx("p", { class: "muted", children: "Loading\u2026" }), _jsx(Failure, { name: "Labels", error: errors?.labels }), _jsx(Failure, { name: "Detected fields", error: errors?.fields }), groups.map(([title, fields]) => fields.length > 0 && (_jsxs("section", { children: [_jsx("h2", { children: title }), fields.slice(0, MAX_FIELDS).map((field) => (_jsx(FieldItem, { field: field, initiallyOpen: field.name === expandedName, hasFieldColumn: hasFieldColumn(field) }, field.name))), title === 'Detected fields' && (_jsx("p", { class: "muted", children: "These are in the newest lines. Choose a service to see its own." })), fields.length > MAX_FIELDS && (_jsxs("p", { class: "muted", children: [formatCount(fields.length - MAX_FIELDS), " more. Search by name to find them."] }))] }, title))), _jsx(Failure, { name: "Field columns", error: columnsError })] }));
}
function FieldItem({ field, initiallyOpen, hasFieldColumn, }) {
    const { name, parser, unit } = field;
    const by = groupKey(field);
    const isOpen = useSignal(initiallyOpen);
    const showsDistribution = useSignal(isMeasurement(field));
    const isGrouping = view.value.by === by;
    const isColumn = view.value.columns.includes(name);
    return (_jsxs("div", { class: "field", children: [_jsxs("div", { class: "name", children: [_jsxs("button", { "aria-expanded": isOpen.value, onClick: () => (isOpen.value = !isOpen.value), children: [_jsx(Icon, { name: isOpen.value ? 'down' : 'right' }), _jsxs("span", { title: hasFieldColumn ? FIELD_COLUMN_TOOLTIP : undefined, children: [name, hasFieldColumn && _jsx(Icon, { name: "bolt" })] }), isMeasurement(field) && _jsx("small", { children: "#" })] }), _jsxs("span", { class: `overlay${isGrouping || isColumn ? ' active' : ''}`, children: [_jsx("button", { class: `tool${isGrouping ? ' active' : ''}`, title: "Group the histogram by this field", "aria-label": `Group the histogram by ${name}`, onClick: () => navigate({ by: isGrouping ? '' : by }), children: _jsx(Icon, { name: "bars" }) }), _jsx("button", { class: `tool${isColumn ? ' active' : ''}`, title: "Show as a column", "aria-label": `Show ${name} as a column`, onClick: () => toggleColumn(name), children: _jsx(Icon, { name: "column" }) })] })] }), isOpen.value && (_jsxs("div", { class: "field-body", children: [unit && showsDistribution.value ? (_jsx(Distribution, { measure: { name, parser, unit } })) : (_jsx(Values, { field: field })), unit && (_jsx("button", { class: "link", onClick: () => (showsDistribution.value = !showsDistribution.value), children: showsDistribution.value ? 'Most frequent values' : 'Distribution' }))] }))] }));
}
