/** Parts of an item of the Alerts page: the controls of a subscription, and what was sent. */

import { may } from './api'
import { saveText } from './download'
import { formatCount } from './histogram'
import { ViewLink } from './link'
import { useAction } from './load'
import { LogText } from './logtext'
import {
  type Notification,
  type Notifications,
  type Rule,
  type StoredGroup,
  deleteGroup,
  exportGroup,
  fetchGroup,
  muteGroup,
} from './ruler'
import { utc } from './state'
import { MUTED_ANNOTATION, fromAnnotations } from './subscription'
import { MS, formatAgo, formatShort, parseTime } from './time'
import { parseView } from './view'

const HOUR_MS = 3_600_000
const FOREVER = new Date('2200-01-01T00:00:00Z')
const MUTE_HOURS = { 'for an hour': 1, 'for a day': 24, 'for a week': 168, 'until unmuted': Infinity }

/** Returns `muted` and until when, or nothing if the rule is not muted. */
export function muting(rule: Rule): string {
  const until = Date.parse(rule.annotations?.[MUTED_ANNOTATION] ?? '')
  if (!(until > Date.now())) return ''
  return until >= +FOREVER ? 'muted' : `muted until ${formatShort(BigInt(until) * MS, utc.value)}`
}

export function Controls({ rule, onEdit }: { rule: Rule; onEdit: (stored: StoredGroup) => void }) {
  const { name } = rule.group
  const subscription = fromAnnotations(rule.annotations)
  const { run, error, isRunning } = useAction()

  const mute = (event: Event) => {
    const select = event.currentTarget as HTMLSelectElement
    const until = Math.min(Date.now() + Number(select.value) * HOUR_MS, +FOREVER)
    select.value = ''
    void run(() => muteGroup(name, new Date(until)))
  }
  const remove = () => confirm(`Delete “${rule.name}” for everybody?`) && run(() => deleteGroup(name))

  return (
    <>
      <span class="links" role="group" aria-disabled={isRunning}>
        {may('rules') && (
          <>
            {subscription && <button onClick={() => run(() => fetchGroup(name).then(onEdit))}>Edit</button>}
            {muting(rule) ? (
              <button onClick={() => run(() => muteGroup(name))}>Unmute</button>
            ) : (
              <select aria-label="Mute" onChange={mute}>
                <option value="">Mute…</option>
                {Object.entries(MUTE_HOURS).map(([label, hours]) => (
                  <option value={hours}>{label}</option>
                ))}
              </select>
            )}
            <button onClick={remove}>Delete</button>
          </>
        )}
        <button onClick={() => run(async () => saveText(await exportGroup(name), `${name}.yaml`))}>
          Export YAML
        </button>
      </span>
      {error && (
        <div class="errors" role="alert">
          {error}
        </div>
      )}
    </>
  )
}

/** Returns a warning for each channel that notifications are waiting for. */
export function deliveryWarnings({ notifications }: Notifications): string[] {
  const failing = notifications.filter(({ status, error }) => status === 'retrying' && error)
  return [
    ...new Set(failing.map(({ channel, error }) => `Channel ${channel} is failing, and is retried: ${error}`)),
  ]
}

const STATUS_NAMES = { pending: 'waiting for', retrying: 'retrying', sent: 'sent to', failed: 'not delivered to' }

/** The messages of one rule, of which there is at least one. All but the first are folded. */
export function Messages({ messages: [first, ...others] }: { messages: Notification[] }) {
  const undelivered = others.filter(({ status }) => status !== 'sent').length
  return (
    <>
      <Message {...first} />
      {others.length > 0 && (
        <details>
          <summary>
            {formatCount(others.length)} more
            {undelivered > 0 && <span class="errors">, {formatCount(undelivered)} not delivered</span>}
          </summary>
          {others.map((message) => (
            <Message key={message.id} {...message} />
          ))}
        </details>
      )}
    </>
  )
}

function Message({ summary, count, view, channel, status, error, fired_at }: Notification) {
  const firedAt = parseTime(fired_at, 0n) ?? 0n
  const text = <LogText text={summary || 'Message'} />
  return (
    <div class="message">
      {view ? <ViewLink change={parseView(view)}>{text}</ViewLink> : text}
      {count > 1 && ` and ${formatCount(count - 1)} more`}{' '}
      <span class={error || status === 'failed' ? 'errors' : 'muted'} title={formatShort(firedAt, utc.value)}>
        {formatAgo(firedAt)}, {STATUS_NAMES[status]} {channel}
        {error && `: ${error}`}
      </span>
    </div>
  )
}
