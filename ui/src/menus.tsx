/** What opens from the bar: the range of time, how lines are shown, downloads, and help. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect, useRef } from 'preact/hooks'
import { tenant } from './api'
import { FORMATS, type Format, download } from './download'
import { grouped } from './histogram'
import { Icon, type IconName } from './icons'
import {
  address,
  columns,
  copy,
  following,
  oldestFirst,
  query,
  raw,
  relative,
  show,
  tell,
  theme,
  utc,
  view,
  wrap,
} from './state'
import { QUICK_RANGES, editable, parseEditable, rangeName, resolve } from './time'

/** A button that opens a panel below it. Escape and clicks elsewhere close it. */
function Menu(props: {
  icon: IconName
  label: string
  title: string
  side?: 'left'
  children: (close: () => void) => ComponentChildren
}) {
  const isOpen = useSignal(false)
  const box = useRef<HTMLDivElement>(null)
  const close = () => {
    isOpen.value = false
    box.current?.querySelector('button')?.focus()
  }
  useEffect(() => {
    if (!isOpen.value) return
    box.current?.querySelector<HTMLElement>('.panel button, .panel input')?.focus({ preventScroll: true })
    const onDown = (event: Event) => !event.composedPath().includes(box.current!) && (isOpen.value = false)
    const onKey = (event: KeyboardEvent) => event.key === 'Escape' && close()
    addEventListener('pointerdown', onDown)
    addEventListener('keydown', onKey)
    return () => {
      removeEventListener('pointerdown', onDown)
      removeEventListener('keydown', onKey)
    }
  }, [isOpen.value])
  return (
    <div class={`menu ${props.side ?? ''}`} ref={box}>
      <button
        class="opener"
        title={props.title}
        aria-label={`${props.title}: ${props.label}`}
        aria-haspopup="dialog"
        aria-expanded={isOpen.value}
        onClick={() => (isOpen.value = !isOpen.value)}
      >
        <Icon name={props.icon} />
        <span>{props.label}</span>
        <Icon name="down" />
      </button>
      {isOpen.value && (
        <div class="panel" role="dialog" aria-label={props.title}>
          {props.children(close)}
        </div>
      )}
    </div>
  )
}

export function TimeMenu() {
  const { range } = view.value
  return (
    <Menu icon="clock" label={rangeName(range, utc.value)} title="Time">
      {(close) => <Times close={close} />}
    </Menu>
  )
}

function Times({ close }: { close: () => void }) {
  const span = resolve(view.value.range)
  const from = useSignal(editable(span.start, utc.value))
  const to = useSignal(view.value.range.to === 'now' ? 'now' : editable(span.end, utc.value))
  const wrong = useSignal('')
  const choose = (range: { from: string; to: string }) => {
    following.value = range.to === 'now'
    show({ range })
    close()
  }
  const submit = (event: Event) => {
    event.preventDefault()
    const [start, end] = [from.value, to.value].map((text) => parseEditable(text, utc.value))
    if (!start || !end) wrong.value = 'Write a time as 14:30, yesterday 9:00, 2 hours ago, or 2026-01-31 03:15'
    else if (start >= end) wrong.value = 'The end is before the beginning'
    else
      choose({
        from: /^now/.test(from.value) ? from.value : String(start),
        to: /^now/.test(to.value) ? to.value : String(end),
      })
  }
  return (
    <div class="times">
      <div class="quick">
        {QUICK_RANGES.map(([text, name]) => (
          <button
            key={text}
            aria-pressed={view.value.range.from === `now-${text}` && view.value.range.to === 'now'}
            onClick={() => choose({ from: `now-${text}`, to: 'now' })}
          >
            {name}
          </button>
        ))}
      </div>
      <form onSubmit={submit}>
        <Moment label="From" of={from} />
        <Moment label="To" of={to} />
        {wrong.value && <p role="alert">{wrong.value}</p>}
        <button class="main">Show</button>
        <Choice label="Times in UTC" of={utc} />
      </form>
    </div>
  )
}

/** A time to write or to pick. */
function Moment({ label, of }: { label: string; of: { value: string } }) {
  const picker = useRef<HTMLInputElement>(null)
  const pick = () => {
    const at = parseEditable(of.value, utc.value)
    if (at) picker.current!.value = editable(at, utc.value).replace(' ', 'T')
    picker.current!.showPicker()
  }
  return (
    <label>
      {label}
      <span class="moment">
        <input value={of.value} onInput={(event) => (of.value = event.currentTarget.value)} />
        <button type="button" title="Pick a time" aria-label={`Pick a time: ${label}`} onClick={pick}>
          <Icon name="calendar" />
        </button>
        <input
          ref={picker}
          type="datetime-local"
          step="1"
          tabIndex={-1}
          aria-hidden="true"
          onInput={(event) => (of.value = event.currentTarget.value.replace('T', ' '))}
        />
      </span>
    </label>
  )
}

function Choice({ label, of }: { label: string; of: { value: boolean } }) {
  return (
    <label class="choice">
      <input type="checkbox" checked={of.value} onChange={() => (of.value = !of.value)} />
      {label}
    </label>
  )
}

export function ViewMenu() {
  return (
    <Menu icon="more" label="View" title="View" side="left">
      {() => (
        <div class="choices">
          <Choice label="Wrap long lines" of={wrap} />
          <Choice label="Oldest lines first" of={oldestFirst} />
          <Choice label="Lines as they were sent" of={raw} />
          <Choice label="Times in UTC" of={utc} />
          <Choice label="How long ago instead of times" of={relative} />
          {columns.value.length > 0 && (
            <button onClick={() => (columns.value = [])}>Remove the columns {columns.value.join(', ')}</button>
          )}
          <div class="theme" role="radiogroup" aria-label="Colours">
            {[
              ['auto', 'As the system'],
              ['light', 'Light'],
              ['dark', 'Dark'],
            ].map(([name, label]) => (
              <button
                key={name}
                role="radio"
                aria-checked={theme.value === name}
                onClick={() => (theme.value = name)}
              >
                {label}
              </button>
            ))}
          </div>
        </div>
      )}
    </Menu>
  )
}

export function ShareMenu() {
  /** Lines of a download so far. */
  const saved = useSignal<number | undefined>(undefined)
  const save = async (format: Format) => {
    saved.value = 0
    try {
      await download(query.value, resolve(view.value.range), format, (count) => (saved.value = count))
    } catch (error) {
      tell(`Not saved: ${(error as Error).message}`)
    }
    saved.value = undefined
  }
  const link = () => {
    const { start, end } = resolve(view.value.range)
    void copy(location.origin + address({ ...view.value, range: { from: String(start), to: String(end) } }), 'Link')
  }
  if (saved.value !== undefined) {
    return (
      <span class="saving" role="status">
        <Icon name="download" />
        {saved.value ? `${grouped(saved.value)} lines` : 'Saving…'}
      </span>
    )
  }
  return (
    <Menu icon="download" label="Share" title="Share" side="left">
      {(close) => (
        <div class="choices">
          <button
            onClick={() => {
              link()
              close()
            }}
          >
            Copy a link to this view
          </button>
          <h3>Save all lines of this search</h3>
          {FORMATS.map(([format, , label]) => (
            <button
              key={format}
              onClick={() => {
                close()
                void save(format)
              }}
            >
              {label}
            </button>
          ))}
        </div>
      )}
    </Menu>
  )
}

const KEYS = [
  ['/', 'Search'],
  ['j  k', 'Next and previous line'],
  ['Enter', 'Open the line'],
  ['c', 'What came before and after it'],
  ['g', 'To the newest lines'],
  ['l', 'Follow or pause'],
  ['f', 'Fields'],
  ['?', 'This help'],
]

const EXAMPLES = [
  ['timeout', 'lines with a word'],
  ['{app="checkout"} |= "failed"', 'a word in the lines of one app'],
  ['{app="checkout"} | json | status >= 500', 'a field of JSON lines'],
  ['sum by (app) (rate({namespace="prod"}[1m]))', 'lines per second as a chart'],
]

export function Help({ close }: { close: () => void }) {
  const dialog = useRef<HTMLDialogElement>(null)
  useEffect(() => dialog.current?.showModal(), [])
  return (
    <dialog
      ref={dialog}
      onClose={close}
      onClick={(event) => event.target === event.currentTarget && event.currentTarget.close()}
      aria-label="Help"
    >
      <h2>Search</h2>
      <dl>
        {EXAMPLES.map(([text, what]) => (
          <div key={text}>
            <dt>
              <code>{text}</code>
            </dt>
            <dd>{what}</dd>
          </div>
        ))}
      </dl>
      <h2>Keys</h2>
      <dl>
        {KEYS.map(([key, what]) => (
          <div key={key}>
            <dt>
              {key.split('  ').map((one) => (
                <kbd key={one}>{one}</kbd>
              ))}
            </dt>
            <dd>{what}</dd>
          </div>
        ))}
      </dl>
      <button class="main" onClick={() => dialog.current?.close()}>
        Close
      </button>
    </dialog>
  )
}

/** Asks for the tenant where the server does not know it. */
export function TenantForm({ done }: { done: () => void }) {
  const name = useSignal(tenant.value)
  const submit = (event: Event) => {
    event.preventDefault()
    tenant.value = name.value.trim()
    localStorage.setItem('tenant', tenant.value)
    done()
  }
  return (
    <form class="empty tenant" onSubmit={submit}>
      <h2>Whose logs?</h2>
      <p>This server keeps the logs of several tenants.</p>
      <label>
        Tenant
        <input
          autofocus
          required
          value={name.value}
          onInput={(event) => (name.value = event.currentTarget.value)}
        />
      </label>
      <button class="main">Show the logs</button>
    </form>
  )
}
