/** Runs of jobs side by side, also of those whose pods are gone: when they were there, and what went wrong. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import * as api from './api'
import { grouped } from './histogram'
import { Icon } from './icons'
import { filterBy, levelOf, selectorOf } from './logql'
import { Trend } from './patterns'
import { query, runs, show, utc, view } from './state'
import { SECOND, type Span, clock, lengthName, niceStep, resolve, short } from './time'

const KEYS = ['run_id', 'experiment_id', 'job', 'pod']
const PARTS = ['rank', 'pod']
/** What a container gets anew when it starts again, as collectors name it. */
const INCARNATION = ['pod', 'container', 'filename', 'container_id', 'k8s_container_restart_count']

interface Run {
  id: string
  /** The service that writes most of its lines. */
  service: string
  first: number
  last: number
  lines: number
  errors: number
  restarts: number
  samples: [number, number][]
}

/** Where the names of runs and ranks stand: each with its parser, or with an empty text if it needs none. */
type Places = Map<string, string>

async function find(text: string, range: Span, abort: AbortSignal): Promise<Places> {
  const [labels, fields] = await Promise.all([
    api.labels(selectorOf(text), range.start, range.end, abort),
    api.fields(text, range.start, range.end, abort),
  ])
  const places: Places = new Map(fields.map(({ label, parsers }) => [label, parsers?.[0] ?? '']))
  for (const { label } of labels) places.set(label, '')
  return places
}

/** Returns the lines that have a field, with the stages that this needs. */
function having(text: string, name: string, places: Places): string {
  const parsers = new Set(
    [name, 'rank'].map((one) => places.get(one)).filter((parser) => parser && !text.includes(`| ${parser}`)),
  )
  const parsing = [...parsers].map((parser) => ` | ${parser}`).join('')
  return `${text}${parsing} | ${name}!="" | drop __error__, __error_details__`
}

/** Counts the lines and the restarts of each value of `key`. */
async function load(text: string, key: string, range: Span, places: Places, abort: AbortSignal): Promise<Run[]> {
  const step = niceStep(range, 120)
  const lines = having(text, key, places)
  const end = range.end + BigInt(step) * SECOND
  const seconds = Number((range.end - range.start) / SECOND) || 1
  const names = [...new Set([key, 'rank', 'service_name', ...INCARNATION])].join(', ')
  const [counts, incarnations] = await Promise.all([
    api.series(
      `sum by (${key}, detected_level) (count_over_time(${lines} [${step}s]))`,
      range.start,
      end,
      step,
      abort,
    ),
    api.values(`sum by (${names}) (count_over_time(${lines} [${seconds}s]))`, range.end, abort).catch(() => []),
  ])
  const found = new Map<string, Run>()
  for (const { metric, values } of counts) {
    const id = metric[key]
    const run = found.get(id) ?? {
      id,
      service: '',
      first: Infinity,
      last: 0,
      lines: 0,
      errors: 0,
      restarts: 0,
      samples: [],
    }
    found.set(id, run)
    const isError = ['error', 'critical'].includes(levelOf(metric.detected_level))
    for (const [at, count] of values) {
      if (!count) continue
      run.first = Math.min(run.first, at - step)
      run.last = Math.max(run.last, at)
      run.lines += count
      if (isError) run.errors += count
      run.samples.push([at - step / 2, count])
    }
  }
  // Each rank, or else each pod, begins once. What comes after that is a restart. If all ranks restart together, it is one.
  const starts = new Map<string, number>()
  for (const [labels] of incarnations) {
    const run = found.get(labels[key])
    const place = `${labels[key]} ${labels.rank ?? labels.pod} ${labels.container}`
    if (!run) continue
    const before = starts.get(place) ?? 0
    run.restarts = Math.max(run.restarts, before)
    run.service ||= labels.service_name ?? ''
    starts.set(place, before + 1)
  }
  return [...found.values()].filter(({ lines }) => lines)
}

export function Runs() {
  /** The name by which somebody wants to see runs; empty for the first that there is. */
  const wanted = useSignal('')
  const places = useSignal<Places | undefined>(undefined)
  const found = useSignal<Run[] | undefined>(undefined)
  const error = useSignal('')
  const opened = useSignal('')
  const text = query.value
  const { from, to } = view.value.range

  useEffect(() => {
    const abort = new AbortController()
    found.value = undefined
    error.value = ''
    const range = resolve({ from, to })
    const search = async () => {
      const known = await find(text, range, abort.signal)
      places.value = known
      const key = keyOf(known, wanted.value)
      const all = key ? await load(text, key, range, known, abort.signal) : []
      found.value = all.sort((a, b) => b.last - a.last || b.errors - a.errors)
    }
    search().catch((reason) => {
      if (!api.isAbort(reason)) error.value = reason.message
    })
    return () => abort.abort()
  }, [text, wanted.value, from, to, runs.value])

  const known = places.value ?? new Map()
  const key = keyOf(known, wanted.value)
  return (
    <div class="runs">
      <div class="by" role="radiogroup" aria-label="Runs by">
        Runs by{' '}
        {KEYS.filter((name) => known.has(name)).map((name) => (
          <button key={name} role="radio" aria-checked={key === name} onClick={() => (wanted.value = name)}>
            {name}
          </button>
        ))}
      </div>
      {error.value && <p class="empty">{error.value}</p>}
      {!error.value && !found.value && <p class="empty quiet">Loading…</p>}
      {found.value?.length === 0 && (
        <p class="empty">No line in this range names its run: with {KEYS.join(', ')}.</p>
      )}
      {!!found.value?.length && (
        <table>
          <thead>
            <tr>
              <th>{key}</th>
              <th class="service">Service</th>
              <th class="when">When</th>
              <th class="number first">First</th>
              <th class="number">Last</th>
              <th class="number">Lines</th>
              <th class="number">Errors</th>
              <th class="number">Restarts</th>
            </tr>
          </thead>
          <tbody>
            {found.value
              .slice(0, 300)
              .map((run) => [
                <RunRow
                  key={run.id}
                  text={text}
                  name={key}
                  places={known}
                  run={run}
                  isOpen={opened.value === run.id}
                  toggle={() => (opened.value = opened.value === run.id ? '' : run.id)}
                />,
                opened.value === run.id && (
                  <Parts key={`${run.id} parts`} text={text} name={key} run={run} places={known} />
                ),
              ])}
          </tbody>
        </table>
      )}
    </div>
  )
}

/** Returns the name by which runs are shown. */
const keyOf = (places: Places, wanted: string) =>
  places.has(wanted) ? wanted : (KEYS.find((name) => places.has(name)) ?? '')

interface RowProps {
  /** The query that the run is a part of. */
  text: string
  /** The label or field that names the run. */
  name: string
  run: Run
  places: Places
  isOpen?: boolean
  toggle?: () => void
}

const conditionOf = ({ name, run, places }: RowProps) => ({
  name,
  value: run.id,
  isLabel: false,
  parser: places.get(name) || undefined,
})

function RunRow(props: RowProps) {
  const { run, isOpen, toggle } = props
  const range = resolve(view.value.range)
  const isLong = range.end - range.start > 20n * 3600n * SECOND
  const time = (at: number) => {
    const moment = BigInt(Math.round(at)) * SECOND
    return isLong ? short(moment, utc.value) : clock(moment, utc.value).time.slice(0, 5)
  }
  const only = (more: string) => show({ query: `${filterBy(props.text, conditionOf(props))}${more}`, tab: 'lines' })
  return (
    <tr class={toggle ? '' : 'part'}>
      <td>
        {toggle && (
          <button class="fold" aria-expanded={isOpen} aria-label={`Parts of ${run.id}`} onClick={toggle}>
            <Icon name={isOpen ? 'down' : 'right'} />
          </button>
        )}
        <button class="link" onClick={() => only('')}>
          {toggle ? run.id : `${props.name} ${run.id}`}
        </button>
      </td>
      <td class="service">{toggle && run.service}</td>
      <td class="when">
        <Trend samples={run.samples} range={range} />
      </td>
      <td class="number first">{time(run.first)}</td>
      <td class="number" title={lengthName(run.last - run.first)}>
        {time(run.last)}
      </td>
      <td class="number">{grouped(run.lines)}</td>
      <td class="number">
        {run.errors ? (
          <button class="errors" onClick={() => only(' | detected_level=~"error|critical|fatal"')}>
            {grouped(run.errors)}
          </button>
        ) : (
          '–'
        )}
      </td>
      <td class="number">{run.restarts || '–'}</td>
    </tr>
  )
}

/** The ranks (or pods) of a run. */
function Parts(props: RowProps) {
  const { name, run, places } = props
  const found = useSignal<[string, Run[]] | undefined>(undefined)
  const text = filterBy(props.text, conditionOf(props))
  useEffect(() => {
    const abort = new AbortController()
    const find = async (): Promise<[string, Run[]]> => {
      for (const part of PARTS.filter((part) => part !== name && places.has(part))) {
        const parts = await load(text, part, resolve(view.value.range), places, abort.signal)
        if (parts.length) return [part, parts.sort((a, b) => a.id.localeCompare(b.id, 'en', { numeric: true }))]
      }
      return ['', []]
    }
    find()
      .then((parts) => (found.value = parts))
      .catch(() => {})
    return () => abort.abort()
  }, [run.id])
  if (!found.value)
    return (
      <tr class="part">
        <td colSpan={8} class="quiet">
          Loading…
        </td>
      </tr>
    )
  const [part, all] = found.value
  return (
    <>
      {all.map((one) => (
        <RunRow key={one.id} text={text} name={part} run={one} places={places} />
      ))}
    </>
  )
}
