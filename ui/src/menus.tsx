/** Menus and dialogs: time picker, view options, sharing and export, help, and the tenant form. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect, useRef } from 'preact/hooks'
import { tenant } from './api'
import { FORMATS, type Format, download } from './download'
import { formatCount } from './histogram'
import { Icon, type IconName } from './icons'
import {
  copyToClipboard,
  following,
  navigate,
  oldestFirst,
  query,
  raw,
  relative,
  showToast,
  theme,
  utc,
  view,
  viewToUrl,
  wrap,
  showsPlan,
} from './state'
import { PRESET_RANGES, formatRange, formatTimeInput, parseTimeInput, resolveRange } from './time'

/** A dropdown menu. Escape or a click outside closes it. */
export function Menu(props: {
  icon: IconName
  label: string
  title: string
  class?: string
  children: (close: () => void) => ComponentChildren
}) {
  const isOpen = useSignal(false)
  const root = useRef<HTMLDivElement>(null)
  const close = () => {
    isOpen.value = false
    root.current?.querySelector('button')?.focus()
  }
  useEffect(() => {
    if (!isOpen.value) return
    root.current?.querySelector<HTMLElement>('.panel button, .panel input')?.focus({ preventScroll: true })
    const onPointerDown = (event: Event) => !event.composedPath().includes(root.current!) && (isOpen.value = false)
    const onKeyDown = (event: KeyboardEvent) => event.key === 'Escape' && close()
    addEventListener('pointerdown', onPointerDown)
    addEventListener('keydown', onKeyDown)
    return () => {
      removeEventListener('pointerdown', onPointerDown)
      removeEventListener('keydown', onKeyDown)
    }
  }, [isOpen.value])
  return (
    <div class={`menu ${props.class ?? ''}`} ref={root}>
      <button
        class="menu-button"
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
    <Menu icon="clock" label={formatRange(range, utc.value)} title="Time range" class="time-menu">
      {(close) => <TimePicker close={close} />}
    </Menu>
  )
}

function TimePicker({ close }: { close: () => void }) {
  const span = resolveRange(view.value.range)
  const from = useSignal(formatTimeInput(span.start, utc.value))
  const to = useSignal(view.value.range.to === 'now' ? 'now' : formatTimeInput(span.end, utc.value))
  const error = useSignal('')
  const applyRange = (range: { from: string; to: string }) => {
    following.value = range.to === 'now'
    navigate({ range })
    close()
  }
  const submit = (event: Event) => {
    event.preventDefault()
    const [start, end] = [from.value, to.value].map((text) => parseTimeInput(text, utc.value))
    if (!start || !end) error.value = 'Enter a time such as 14:30, yesterday 9:00, 2 hours ago, or 2026-01-31 03:15'
    else if (start >= end) error.value = 'The end must be after the start'
    else
      applyRange({
        from: /^now/.test(from.value) ? from.value : String(start),
        to: /^now/.test(to.value) ? to.value : String(end),
      })
  }
  return (
    <div class="time-picker">
      <div class="presets">
        {PRESET_RANGES.map(([text, name]) => (
          <button
            key={text}
            aria-pressed={view.value.range.from === `now-${text}` && view.value.range.to === 'now'}
            onClick={() => applyRange({ from: `now-${text}`, to: 'now' })}
          >
            {name}
          </button>
        ))}
      </div>
      <form onSubmit={submit}>
        <TimeInput label="From" state={from} />
        <TimeInput label="To" state={to} />
        {error.value && <p role="alert">{error.value}</p>}
        <button class="primary">Apply</button>
        <Checkbox label="Use UTC" state={utc} />
      </form>
    </div>
  )
}

/** A text input for a timestamp, with a button that opens the native date picker. */
function TimeInput({ label, state }: { label: string; state: { value: string } }) {
  const picker = useRef<HTMLInputElement>(null)
  const openPicker = () => {
    const at = parseTimeInput(state.value, utc.value)
    if (at) picker.current!.value = formatTimeInput(at, utc.value).replace(' ', 'T')
    picker.current!.showPicker()
  }
  return (
    <label>
      {label}
      <span class="time-input">
        <input value={state.value} onInput={(event) => (state.value = event.currentTarget.value)} />
        <button type="button" title="Pick a time" aria-label={`Pick a time: ${label}`} onClick={openPicker}>
          <Icon name="calendar" />
        </button>
        <input
          ref={picker}
          type="datetime-local"
          step="1"
          tabIndex={-1}
          aria-hidden="true"
          onInput={(event) => (state.value = event.currentTarget.value.replace('T', ' '))}
        />
      </span>
    </label>
  )
}

function Checkbox({ label, state }: { label: string; state: { value: boolean } }) {
  return (
    <label class="checkbox">
      <input type="checkbox" checked={state.value} onChange={() => (state.value = !state.value)} />
      {label}
    </label>
  )
}

/** The reader's preference, which a link can override. */
const isOldestFirst = {
  get value() {
    return oldestFirst.value || view.value.order === 'oldest'
  },
  set value(value: boolean) {
    oldestFirst.value = value
    if (view.value.order) navigate({ order: '' })
  },
}

export function ViewMenu() {
  const { columns } = view.value
  return (
    <Menu icon="more" label="View" title="View">
      {() => (
        <div class="options">
          <Checkbox label="Wrap long lines" state={wrap} />
          <Checkbox label="Oldest first" state={isOldestFirst} />
          <Checkbox label="Show raw lines" state={raw} />
          <Checkbox label="Use UTC" state={utc} />
          <Checkbox label="Relative timestamps" state={relative} />
          <Checkbox label="Query plan" state={showsPlan} />
          {columns.length > 0 && (
            <button onClick={() => navigate({ columns: [], sort: '' })}>
              Remove columns: {columns.join(', ')}
            </button>
          )}
          <div class="theme" role="radiogroup" aria-label="Theme">
            {[
              ['auto', 'System'],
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

export function ShareMenu({ canDownload }: { canDownload?: boolean }) {
  /** Progress of the current download, or `undefined` if there is none. */
  const downloadedLines = useSignal<number | undefined>(undefined)
  const startDownload = async (format: Format) => {
    downloadedLines.value = 0
    try {
      await download(
        query.value,
        resolveRange(view.value.range),
        format,
        (count) => (downloadedLines.value = count),
      )
    } catch (error) {
      showToast(`Download failed: ${(error as Error).message}`)
    }
    downloadedLines.value = undefined
  }
  const copyLink = () => {
    const { start, end } = resolveRange(view.value.range)
    void copyToClipboard(
      location.origin + viewToUrl({ ...view.value, range: { from: String(start), to: String(end) } }),
      'Link',
    )
  }
  if (downloadedLines.value !== undefined) {
    return (
      <span class="download-progress" role="status">
        <Icon name="download" />
        {downloadedLines.value ? `${formatCount(downloadedLines.value)} lines` : 'Downloading…'}
      </span>
    )
  }
  return (
    <Menu icon="link" label="Share" title="Share" class="share-menu">
      {(close) => (
        <div class="options">
          <button
            onClick={() => {
              copyLink()
              close()
            }}
          >
            Copy link to this view
          </button>
          {canDownload && <h2>Download all results</h2>}
          {canDownload &&
            FORMATS.map(([format, , label]) => (
              <button
                key={format}
                onClick={() => {
                  close()
                  void startDownload(format)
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

const SHORTCUTS = [
  ['/', 'Focus the search field'],
  ['↑  ↓', 'In the search field: previous or next search'],
  ['j  k', 'Next or previous line'],
  ['Enter', 'Expand or collapse the line'],
  ['Esc', 'Leave the search field, collapse the line, or close the context'],
  ['c', 'Show context'],
  ['←  →', 'In the histogram: move, select with Shift, and zoom with Enter'],
  ['g', 'Jump to the newest lines'],
  ['l', 'Start or pause live tail'],
  ['f', 'Toggle the fields sidebar'],
  ['?', 'Show this help'],
]

const EXAMPLES = [
  ['cuda "out of memory" -warning', 'words and phrases, in any order and case'],
  ['4bf92f3577b34da6', 'an ID, in lines, metadata and labels'],
  ['(timeout OR refused) NOT retry', 'alternatives and exclusions'],
  ['status:500 level:error duration>2s', 'fields, metadata and labels'],
  ['pod:api-* status:(502 OR 503)', 'wildcards and several values'],
  ['/timed? ?out/', 'a regular expression'],
  ['{app="checkout"} | json | status >= 500', 'LogQL'],
  ['sum by (app) (rate({namespace="prod"}[1m]))', 'LogQL: chart lines per second'],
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
      <h2>Example searches</h2>
      <dl>
        {EXAMPLES.map(([text, description]) => (
          <div key={text}>
            <dt>
              <code>{text}</code>
            </dt>
            <dd>{description}</dd>
          </div>
        ))}
      </dl>
      <h2>Keyboard shortcuts</h2>
      <dl>
        {SHORTCUTS.map(([key, description]) => (
          <div key={key}>
            <dt>
              {key.split('  ').map((name) => (
                <kbd key={name}>{name}</kbd>
              ))}
            </dt>
            <dd>{description}</dd>
          </div>
        ))}
      </dl>
      <button class="primary" onClick={() => dialog.current?.close()}>
        Close
      </button>
    </dialog>
  )
}

/** Prompts for a tenant ID when the server requires one. */
export function TenantForm({ onDone }: { onDone: () => void }) {
  const name = useSignal(tenant.value)
  const submit = (event: Event) => {
    event.preventDefault()
    tenant.value = name.value.trim()
    localStorage.setItem('tenant', tenant.value)
    onDone()
  }
  return (
    <main class="single">
      <form class="empty tenant" onSubmit={submit}>
        <h1>Select a tenant</h1>
        <p>This server is multi-tenant. Enter a tenant ID to continue.</p>
        <label>
          Tenant
          <input
            autofocus
            required
            value={name.value}
            onInput={(event) => (name.value = event.currentTarget.value)}
          />
        </label>
        <button class="primary">Show logs</button>
      </form>
    </main>
  )
}
