/** Links within the UI, and to other web pages. */

import type { ComponentChildren } from 'preact'
import { changedView, navigate, viewToUrl } from './state'
import type { View } from './view'

interface Props {
  change: Partial<View>
  title?: string
  class?: string
  isCurrent?: boolean
  children: ComponentChildren
}

/** Whoever can push logs can name a link, so only web pages are linked, and each shows its host. */
export function WebLink({ url, name }: { url: string; name: string }) {
  if (!/^https?:\/\//i.test(url) || !URL.canParse(url)) return null
  const { href, host, username, password } = new URL(url)
  if (username || password) return null
  return (
    <a class="link" href={href} title={href} target="_blank" rel="noopener noreferrer">
      <span>
        Open <bdi>{name}</bdi> at {host}
      </span>
    </a>
  )
}

/** A link to another view. It can also be copied, or opened in a new tab. */
export function ViewLink({ change, title, class: className = 'link', isCurrent, children }: Props) {
  const onClick = (event: MouseEvent) => {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return
    event.preventDefault()
    navigate(change)
  }
  return (
    <a
      class={className}
      href={viewToUrl(changedView(change))}
      title={title}
      aria-current={isCurrent ? 'page' : undefined}
      onClick={onClick}
    >
      {children}
    </a>
  )
}
