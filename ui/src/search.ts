/** The field for queries: a plain one at once, and the editor for LogQL in its place when the editor's code is there. */

import type { Editor, Vocabulary } from './editor'

const PLACEHOLDER = 'Search all logs, or type { for LogQL'

export class SearchField {
  /** The field as the page shows it. It stays the same, however often the page is rendered, so it gets one editor at most. */
  readonly element = document.createElement('div')
  private readonly plain = document.createElement('textarea')
  private editor?: Editor
  private isLoading = false
  /** True while an input method puts a word together, which would be lost with the plain field. */
  private isComposing = false
  private error = ''

  constructor(
    private readonly words: Vocabulary,
    private readonly run: (text: string) => void,
  ) {
    const { plain } = this
    plain.rows = 1
    plain.placeholder = PLACEHOLDER
    plain.spellcheck = false
    plain.autocapitalize = 'off'
    plain.ariaLabel = 'Search'
    plain.addEventListener('keydown', (event) => {
      if (event.isComposing) return
      if (event.key === 'Escape') plain.blur()
      else if (event.key === 'Enter' && !event.shiftKey) run(plain.value)
      else return
      event.preventDefault()
    })
    plain.addEventListener('compositionstart', () => (this.isComposing = true))
    plain.addEventListener('compositionend', () => (this.isComposing = false))
    this.element.append(plain)
  }

  set text(text: string) {
    if (this.editor) this.editor.text = text
    else if (text !== this.plain.value) this.plain.value = text
  }

  focus() {
    ;(this.editor ?? this.plain).focus()
  }

  /** Marks the place that an error of the server names. */
  mark(error: string) {
    this.error = error
    this.editor?.mark(error)
  }

  /** Fetches the editor and puts it in the place of the plain field. If it cannot be fetched, the plain one stays. */
  async improve() {
    if (this.isLoading) return
    this.isLoading = true
    const code = await import('./editor').catch(() => undefined)
    if (!code) return
    const { plain } = this
    while (this.isComposing)
      await new Promise((done) => plain.addEventListener('compositionend', done, { once: true }))
    const hasFocus = plain.matches(':focus')
    const place = document.createElement('div')
    this.element.append(place)
    this.editor = new code.Editor(place, PLACEHOLDER, this.words, this.run)
    this.editor.text = plain.value
    this.editor.select(plain.selectionStart, plain.selectionEnd)
    if (hasFocus) this.editor.focus()
    plain.remove()
    this.editor.mark(this.error)
  }
}
