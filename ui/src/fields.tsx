/** Sidebar that lists labels and fields with their values or their distribution. Clicking a value narrows the search. */

import { useSignal } from '@preact/signals'
import { fieldColumns } from './api'
import { Distribution } from './distribution'
import { type FieldInfo, PREFERRED_LABELS, groupKey, isMeasurement, useFields } from './fieldlist'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { useLoad } from './load'
import { extractSelector } from './logql'
import { Failure } from './report'
import { navigate, query, search, toggleColumn, view } from './state'
import { chosenValues } from './terms'
import { resolveRange } from './time'
import { Values } from './values'

/** Maximum number of fields listed per section. Users find the rest by searching. */
const MAX_FIELDS = 60

/** Fraction of the stored entries that a field column must cover for the field to be marked. */
const MIN_COLUMN_COVERAGE = 0.5
const FIELD_COLUMN_TOOLTIP = 'Field column: queries can filter and group by this field without reading log lines'

export function Fields() {
  const { fields: allFields, errors } = useFields() ?? {}
  const nameFilter = useSignal('')
  const selector = extractSelector(query.value)
  const { range } = view.value
  const { value: coverage, error: columnsError } = useLoad(
    (abort) => {
      const { start, end } = resolveRange(range)
      return fieldColumns(selector, start, end, abort)
    },
    [selector, range],
  )

  /** A field whose name collides with a label has an `_extracted` suffix, but its column does not. */
  const hasFieldColumn = ({ name, parser }: FieldInfo) =>
    !!parser &&
    !parser.includes('field') &&
    (coverage?.[name.replace(/(_extracted)+$/, '')] ?? 0) >= MIN_COLUMN_COVERAGE
  const matching = (allFields ?? []).filter(({ name }) =>
    name.toLowerCase().includes(nameFilter.value.toLowerCase()),
  )
  // A list of files is long, so it opens by itself only where nothing else tells the streams apart.
  const isWorthExpanding = (field: FieldInfo) =>
    chosenValues(search.value, field).length > 0 ||
    (field.cardinality > 1 && (field.name !== 'filename' || !view.value.query))
  const expandedName = PREFERRED_LABELS.find((name) =>
    matching.some((field) => field.name === name && isWorthExpanding(field)),
  )
  const groups = [
    ['Labels', matching.filter((f) => f.isLabel)],
    ['Detected fields', matching.filter((f) => !f.isLabel)],
  ] as const
  return (
    <aside class="fields" aria-label="Fields">
      {(allFields?.length ?? 0) > 12 && (
        <input
          type="search"
          placeholder="Find a field"
          aria-label="Find a field"
          value={nameFilter.value}
          onInput={(event) => (nameFilter.value = event.currentTarget.value)}
        />
      )}
      {!allFields && <p class="muted">Loading…</p>}
      <Failure name="Labels" error={errors?.labels} />
      <Failure name="Detected fields" error={errors?.fields} />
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
              {title === 'Detected fields' && (
                <p class="muted">These are in the newest lines. Choose a service to see its own.</p>
              )}
              {fields.length > MAX_FIELDS && (
                <p class="muted">{formatCount(fields.length - MAX_FIELDS)} more. Search by name to find them.</p>
              )}
            </section>
          ),
      )}
      <Failure name="Field columns" error={columnsError} />
    </aside>
  )
}

function FieldItem({
  field,
  initiallyOpen,
  hasFieldColumn,
}: {
  field: FieldInfo
  initiallyOpen: boolean
  hasFieldColumn: boolean
}) {
  const { name, parser, unit } = field
  const by = groupKey(field)
  const isOpen = useSignal(initiallyOpen)
  const showsDistribution = useSignal(isMeasurement(field))

  const isGrouping = view.value.by === by
  const isColumn = view.value.columns.includes(name)
  return (
    <div class="field">
      <div class="name">
        <button aria-expanded={isOpen.value} onClick={() => (isOpen.value = !isOpen.value)}>
          <Icon name={isOpen.value ? 'down' : 'right'} />
          <span title={hasFieldColumn ? FIELD_COLUMN_TOOLTIP : undefined}>
            {name}
            {hasFieldColumn && <Icon name="bolt" />}
          </span>
          {isMeasurement(field) && <small>#</small>}
        </button>
        <span class={`overlay${isGrouping || isColumn ? ' active' : ''}`}>
          <button
            class={`tool${isGrouping ? ' active' : ''}`}
            title="Group the histogram by this field"
            aria-label={`Group the histogram by ${name}`}
            onClick={() => navigate({ by: isGrouping ? '' : by })}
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
        <div class="field-body">
          {unit && showsDistribution.value ? (
            <Distribution measure={{ name, parser, unit }} />
          ) : (
            <Values field={field} />
          )}
          {unit && (
            <button class="link" onClick={() => (showsDistribution.value = !showsDistribution.value)}>
              {showsDistribution.value ? 'Most frequent values' : 'Distribution'}
            </button>
          )}
        </div>
      )}
    </div>
  )
}
