/** The fields beside the lines, with their values and shares. A click filters. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { Icon } from './icons'
import { filterBy, selectorOf } from './logql'
import { columns, query, runs, show, toggleColumn, view } from './state'
import { SECOND, resolve } from './time'
import { grouped } from './histogram'

interface Known {
  name: string
  cardinality: number
  isLabel: boolean
  parser?: string
}

/** More are found by typing a part of their name. */
const SHOWN_MAX = 60
const VALUES = 10
const OPENED = ['app', 'service_name', 'job', 'namespace', 'container']

/** The share of the stored lines that must have a column for a field that is marked as quick. */
const QUICK_SHARE = 0.5
const QUICK = 'Quick: Skald keeps this field beside the lines, so it need not read them to filter or count by it'

/** The fields that the last search found, for completion. */
export let knownFields: string[] = []

export function Fields() {
  const found = useSignal<Known[] | undefined>(undefined)
  const columnShares = useSignal<Record<string, number>>({})
  const part = useSignal('')
  const text = query.value
  const range = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    const { start, end } = resolve(range)
    const labels = api.labels(selectorOf(text), start, end, abort.signal)
    const fields = api.fields(text, start, end, abort.signal).catch((error) => {
      if (api.isAbort(error)) throw error
      return []
    })
    Promise.all([labels, fields])
      .then(([labels, fields]) => {
        const known = labels.map(({ label, cardinality }): Known => ({ name: label, cardinality, isLabel: true }))
        known.sort((a, b) => rank(a.name) - rank(b.name) || (a.name < b.name ? -1 : 1))
        const names = new Set(known.map(({ name }) => name))
        for (const { label, cardinality, parsers } of fields) {
          // What the line calls its level is there already, in one spelling.
          if (!names.has(label) && label !== 'level')
            known.push({ name: label, cardinality, isLabel: false, parser: parsers?.[0] })
        }
        found.value = known
        knownFields = known.filter((field) => !field.isLabel).map((field) => field.name)
      })
      .catch((error) => {
        if (!api.isAbort(error)) found.value ??= []
      })
    api
      .fieldColumns(selectorOf(text), start, end, abort.signal)
      .then((shares) => (columnShares.value = shares))
      .catch((error) => {
        if (!api.isAbort(error)) columnShares.value = {}
      })
    return () => abort.abort()
  }, [text, range.from, range.to, runs.value])

  /** Beside a label of the same name, a field has a suffix. */
  const isQuick = ({ name, parser }: Known) =>
    !!parser && (columnShares.value[name.replace(/(_extracted)+$/, '')] ?? 0) >= QUICK_SHARE
  const matching = (found.value ?? []).filter(({ name }) => name.toLowerCase().includes(part.value.toLowerCase()))
  const first = OPENED.find((name) => matching.some((field) => field.name === name && field.cardinality > 1))
  const groups = [
    ['Labels', matching.filter((f) => f.isLabel)],
    ['In the lines', matching.filter((f) => !f.isLabel)],
  ] as const
  return (
    <aside class="fields" aria-label="Fields">
      {(found.value?.length ?? 0) > 12 && (
        <input
          type="search"
          placeholder="Find a field"
          aria-label="Find a field"
          value={part.value}
          onInput={(event) => (part.value = event.currentTarget.value)}
        />
      )}
      {!found.value && <p class="quiet">Loading…</p>}
      {groups.map(
        ([title, fields]) =>
          fields.length > 0 && (
            <section key={title}>
              <h2>{title}</h2>
              {fields.slice(0, SHOWN_MAX).map((field) => (
                <FieldItem key={field.name} field={field} isFirst={field.name === first} isQuick={isQuick(field)} />
              ))}
              {fields.length > SHOWN_MAX && (
                <p class="quiet">{grouped(fields.length - SHOWN_MAX)} more: type a part of the name</p>
              )}
            </section>
          ),
      )}
    </aside>
  )
}

const rank = (name: string) => OPENED.indexOf(name) + 1 || 99

function FieldItem({ field, isFirst, isQuick }: { field: Known; isFirst: boolean; isQuick: boolean }) {
  const { name, cardinality, isLabel, parser } = field
  const by = parser ? `${name}.${parser}` : name
  const isOpen = useSignal(isFirst)
  const values = useSignal<[string, number][] | undefined>(undefined)
  const error = useSignal('')
  const text = query.value
  const range = view.value.range

  useEffect(() => {
    if (!isOpen.value) return
    const abort = new AbortController()
    const { start, end } = resolve(range)
    const seconds = Math.max(1, Number((end - start) / SECOND))
    const parsing = parser && !text.includes(`| ${parser}`) ? ` | ${parser}` : ''
    const counting = `topk(${VALUES}, sum by (${name}) (count_over_time(${text}${parsing} | drop __error__, __error_details__ [${seconds}s])))`
    api
      .values(counting, end, abort.signal)
      .then((found) => {
        values.value = found.flatMap(([labels, count]) =>
          labels[name] ? [[labels[name], count] as [string, number]] : [],
        )
        error.value = ''
      })
      .catch((reason) => {
        if (!api.isAbort(reason)) error.value = reason.message
      })
    return () => abort.abort()
  }, [isOpen.value, text, range.from, range.to, runs.value])

  const isGrouping = view.value.by === by
  const isColumn = columns.value.includes(name)
  const total = values.value?.reduce((sum, [, count]) => sum + count, 0) || 1
  return (
    <div class="field">
      <div class="name">
        <button aria-expanded={isOpen.value} onClick={() => (isOpen.value = !isOpen.value)}>
          <Icon name={isOpen.value ? 'down' : 'right'} />
          <span title={isQuick ? QUICK : undefined}>
            {name}
            {isQuick && <Icon name="quick" />}
          </span>
          <small>{cardinality > 1 || !isOpen.value ? grouped(cardinality) : ''}</small>
        </button>
        <span class={`over${isGrouping || isColumn ? ' on' : ''}`}>
          <button
            class={`tool${isGrouping ? ' on' : ''}`}
            title="Divide the bars by it"
            aria-label={`Divide the bars by ${name}`}
            onClick={() => show({ by: isGrouping ? '' : by, at: view.value.at })}
          >
            <Icon name="bars" />
          </button>
          <button
            class={`tool${isColumn ? ' on' : ''}`}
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
                title={`Only ${name} = ${value}`}
                onClick={() => show({ query: filterBy(text, { name, value, isLabel, parser }) })}
              >
                <span class="share" style={{ width: `${(count / total) * 100}%` }} />
                <span class="what">{value}</span>
                <small>{grouped(count)}</small>
              </button>
              <button
                class="over tool"
                title={`Without ${name} = ${value}`}
                aria-label={`Without ${value}`}
                onClick={() => show({ query: filterBy(text, { name, value, isLabel, parser, without: true }) })}
              >
                <Icon name="without" />
              </button>
            </li>
          ))}
          {error.value ? (
            <li class="quiet">{error.value}</li>
          ) : !values.value ? (
            <li class="quiet">Counting…</li>
          ) : null}
        </ul>
      )}
    </div>
  )
}
