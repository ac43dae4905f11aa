/** The pushes that the distributors have rejected, from `/api/v1/rejections`. */

import { tenantAccess } from './account'
import { DEADLINE_MS, account, get, rfc3339ToNanos, tenant } from './api'
import { formatCount } from './histogram'
import { useLoad } from './load'
import { LogText } from './logtext'
import { formatAgo } from './time'

interface Rejection {
  tenant: string
  reason: string
  pushes: number
  /** Null if a push was rejected before its lines were counted. */
  lines: number | null
  setting: string | null
  last: string
  sender: string
  example: string
}

export interface RejectionList {
  rejections: Rejection[]
  unknown_distributors: number
}

/** An account that is limited to some streams gets an empty list, whatever was rejected. */
export const maySeeRejections = () => !(account.value && tenantAccess(account.value, tenant.value)?.selectors.read)

export const useRejections = (isWanted: boolean, inputs: unknown[], refreshMs = 0) =>
  useLoad(
    async (abort) => (isWanted ? get<RejectionList>('api/v1/rejections', abort) : undefined),
    [isWanted, inputs],
    { refreshMs, deadlineMs: DEADLINE_MS },
  )

const countOf = (count: number, one: string, many = `${one}s`) =>
  `${formatCount(count)} ${count === 1 ? one : many}`

/** Says why the list may be incomplete, if it may. */
export const unknownDistributors = (list?: RejectionList) =>
  list?.unknown_distributors ? `${countOf(list.unknown_distributors, 'distributor')} did not answer` : undefined

const EXCLUSION = /((^|[\s(])(-|NOT )|[\w.]*\s*![=~]\s*)("[^"]*"|\S+)/g
const WORD = /[\p{L}\p{N}_./-]+/gu

/**
 * Returns true if `search` asks for the stream that the rejection's example names. It must have the values of the labels
 * that it names too, or else any of the values. The empty search asks for all streams.
 */
export function concerns({ example }: Rejection, search: string): boolean {
  if (!search.trim()) return true
  const words = new Set(search.replace(EXCLUSION, ' ').toLowerCase().match(WORD))
  const labels = [...example.toLowerCase().matchAll(/(\w+)=\\?"([^"\\]+)/g)]
  const isAsked = ([, , value]: string[]) => !!value.match(WORD)?.every((word) => words.has(word))
  const named = labels.filter(([, name]) => words.has(name))
  return named.length ? named.every(isAsked) : labels.some(isAsked)
}

/** With `isPartial`, the counts lack the pushes of some distributors. */
export const Rejections = ({ rejections, isPartial }: { rejections: Rejection[]; isPartial: boolean }) => (
  <ul class="rejections">
    {rejections.map(({ tenant, reason, pushes, lines, setting, last, sender, example }) => (
      <li key={`${tenant} ${reason}`}>
        <b class="errors">{reason.replaceAll('_', ' ')}</b>: {isPartial && 'at least '}
        {lines !== null && `${countOf(lines, 'line')} in `}
        {countOf(pushes, 'push', 'pushes')}, the last {formatAgo(BigInt(rfc3339ToNanos(last)))} from{' '}
        <LogText text={sender || 'an unknown sender'} />.
        {setting && (
          <div>
            The setting to change is <code>{setting}</code>.
          </div>
        )}
        <details>
          <summary>The error that the sender got</summary>
          <code>
            <LogText text={example} />
          </code>
        </details>
      </li>
    ))}
  </ul>
)
