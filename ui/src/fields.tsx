/** Sidebar that lists labels and fields with their most frequent values. Clicking a value adds a filter. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { Icon } from './icons'
import { countBy, extractSelector, filterBy } from './logql'
import { planShortening, shorten } from './shorten'
import { columns, navigate, query, refreshCount, toggleColumn, view } from './state'
import { plainText } from './terminal'
import { SECOND, resolveRange } from './time'
import { formatCount } from './histogram'

interface FieldInfo {
  name: string
  cardinality: number
  isLabel: boolean
  /** True for a label that other streams have as metadata or as a parsed field, which a selector cannot match. */
  isAlsoField?: boolean
  parser?: string
}

/** Maximum number of fields listed per section. Users find the rest by searching. */
const MAX_FIELDS = 60
const MAX_VALUES = 10
/** In characters. A value wraps over up to three lines. */
const MAX_VALUE_WIDTH = 64
/** Listed first, in this order. The first one with more than one value starts expanded. */
const PREFERRED_LABELS = ['app', 'service_name', 'job', 'namespace', 'container']

/** Fraction of the stored entries that a field column must cover for the field to be marked. */
const MIN_COLUMN_COVERAGE = 0.5
const FIELD_COLUMN_TOOLTIP = 'Field column: queries can filter and group by this field without reading log lines'

/** Fields detected for the latest query, used for autocompletion. */
export let detectedFieldNames: string[] = []

export function Fields() {
  const allFields = useSignal<FieldInfo[] | undefined>(undefined)
  const columnCoverage = useSignal(api.toLabels<number>())
  const nameFilter = useSignal('')
  const text = query.value
  const range = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    const { start, end } = resolveRange(range)
    const labels = api.streamLabels(extractSelector(text), start, end, abort.signal)
    const fields = api.detectedFields(text, start, end, abort.signal).catch((error) => {
      if (api.isAbort(error)) throw error
      return []
    })
    Promise.all([labels, fields])
      .then(([labels, fields]) => {
        const merged = labels.map(({ label, cardinality }): FieldInfo => ({
          name: label,
          cardinality,
          isLabel: true,
          isAlsoField: fields.some((field) => field.label === label),
        }))
        merged.sort((a, b) => rank(a.name) - rank(b.name) || (a.name < b.name ? -1 : 1))
        const names = new Set(merged.map(({ name }) => name))
        for (const { label, cardinality, parsers } of fields) {
          // Skip `level`: `detected_level` has the same information in normalized form.
          if (!names.has(label) && label !== 'level')
            merged.push({ name: label, cardinality, isLabel: false, parser: parsers?.[0] })
        }
        allFields.value = merged
        detectedFieldNames = merged.filter((field) => !field.isLabel).map((field) => field.name)
      })
      .catch((error) => {
        if (!api.isAbort(error)) allFields.value ??= []
      })
    api
      .fieldColumns(extractSelector(text), start, end, abort.signal)
      .then((coverage) => (columnCoverage.value = coverage))
      .catch((error) => {
        if (!api.isAbort(error)) columnCoverage.value = api.toLabels()
      })
    return () => abort.abort()
  }, [text, range.from, range.to, refreshCount.value])

  /** A field whose name collides with a label has an `_extracted` suffix, but its column does not. */
  const hasFieldColumn = ({ name, parser }: FieldInfo) =>
    !!parser && (columnCoverage.value[name.replace(/(_extracted)+$/, '')] ?? 0) >= MIN_COLUMN_COVERAGE
  const matching = (allFields.value ?? []).filter(({ name }) =>
    name.toLowerCase().includes(nameFilter.value.toLowerCase()),
  )
  const expandedName = PREFERRED_LABELS.find((name) =>
    matching.some((field) => field.name === name && field.cardinality > 1),
  )
  const groups = [
    ['Labels', matching.filter((f) => f.isLabel)],
    ['Detected fields', matching.filter((f) => !f.isLabel)],
  ] as const
  return (
    <aside class="fields" aria-label="Fields">
      {(allFields.value?.length ?? 0) > 12 && (
        <input
          type="search"
          placeholder="Find a field"
          aria-label="Find a field"
          value={nameFilter.value}
          onInput={(event) => (nameFilter.value = event.currentTarget.value)}
        />
      )}
      {!allFields.value && <p class="muted">Loading…</p>}
      {groups.map(
        ([title, fields]) =>
          fields.length > 0 && (
            <section key={title}>
              <h2>{title}</h2>
              {fields.slice(0, MAX_FIELDS).map((field) => (
                <FieldItem
                  key={field.name}
                  field={field}
                  initiallyOpen={field.name === expandedName}
                  hasFieldColumn={hasFieldColumn(field)}
                />
              ))}
              {fields.length > MAX_FIELDS && (
                <p class="muted">{formatCount(fields.length - MAX_FIELDS)} more. Search by name to find them.</p>
              )}
            </section>
          ),
      )}
    </aside>
  )
}

const rank = (name: string) => PREFERRED_LABELS.indexOf(name) + 1 || 99

function FieldItem({
  field,
  initiallyOpen,
  hasFieldColumn,
}: {
  field: FieldInfo
  initiallyOpen: boolean
  hasFieldColumn: boolean
}) {
  const { name, cardinality, parser } = field
  const isLabel = field.isLabel && !field.isAlsoField
  const by = parser ? `${name}.${parser}` : name
  const isOpen = useSignal(initiallyOpen)
  const values = useSignal<[string, number][] | undefined>(undefined)
  const error = useSignal('')
  const text = query.value
  const range = view.value.range

  useEffect(() => {
    if (!isOpen.value) return
    const abort = new AbortController()
    const { start, end } = resolveRange(range)
    const seconds = Math.max(1, Number((end - start) / SECOND))
    const counts = countBy(text, name, parser, seconds)
    api
      .queryInstant(`topk(${MAX_VALUES}, ${counts.query})`, end, abort.signal)
      .then((samples) => {
        values.value = samples.flatMap(([labels, count]) =>
          labels[counts.label] ? [[labels[counts.label], count] as [string, number]] : [],
        )
        error.value = ''
      })
      .catch((cause) => {
        if (!api.isAbort(cause)) error.value = cause.message
      })
    return () => abort.abort()
  }, [isOpen.value, text, range.from, range.to, refreshCount.value])

  const isGrouping = view.value.by === by
  const isColumn = columns.value.includes(name)
  const shortening = planShortening(values.value?.map(([value]) => plainText(value)) ?? [], MAX_VALUE_WIDTH)
  const total = values.value?.reduce((sum, [, count]) => sum + count, 0) || 1
  return (
    <div class="field">
      <div class="name">
        <button aria-expanded={isOpen.value} onClick={() => (isOpen.value = !isOpen.value)}>
          <Icon name={isOpen.value ? 'down' : 'right'} />
          <span title={hasFieldColumn ? FIELD_COLUMN_TOOLTIP : undefined}>
            {name}
            {hasFieldColumn && <Icon name="bolt" />}
          </span>
          <small>{cardinality > 1 || !isOpen.value ? formatCount(cardinality) : ''}</small>
        </button>
        <span class={`overlay${isGrouping || isColumn ? ' active' : ''}`}>
          <button
            class={`tool${isGrouping ? ' active' : ''}`}
            title="Group the histogram by this field"
            aria-label={`Group the histogram by ${name}`}
            onClick={() => navigate({ by: isGrouping ? '' : by, at: view.value.at })}
          >
            <Icon name="bars" />
          </button>
          <button
            class={`tool${isColumn ? ' active' : ''}`}
            title="Show as a column"
            aria-label={`Show ${name} as a column`}
            onClick={() => toggleColumn(name)}
          >
            <Icon name="column" />
          </button>
        </span>
      </div>
      {isOpen.value && (
        <ul>
          {values.value?.map(([value, count]) => (
            <li key={value}>
              <button
                class="value"
                title={`Filter by ${name} = ${plainText(value)}`}
                onClick={() => navigate({ query: filterBy(text, { name, value, isLabel, parser }) })}
              >
                <span class="value-bar" style={{ width: `${(count / total) * 100}%` }} />
                <span class="value-text">{shorten(plainText(value), shortening)}</span>
                <small>{formatCount(count)}</small>
              </button>
              <button
                class="overlay tool"
                title={`Exclude ${name} = ${plainText(value)}`}
                aria-label={`Exclude ${plainText(value)}`}
                onClick={() => navigate({ query: filterBy(text, { name, value, isLabel, parser, exclude: true }) })}
              >
                <Icon name="exclude" />
              </button>
            </li>
          ))}
          {error.value ? (
            <li class="muted">{error.value}</li>
          ) : !values.value ? (
            <li class="muted">Counting…</li>
          ) : null}
        </ul>
      )}
    </div>
  )
}
