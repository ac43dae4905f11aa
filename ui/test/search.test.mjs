// Searches that are not LogQL: their translation, IDs and the history.
import {
  START,
  Server,
  checkAccessibility,
  expect,
  makeEntries,
  pageLink,
  rows,
  screenshot,
  search,
  startTask,
  waitVisible,
} from './harness.mjs'

const TRACE = '0af7651916cd43dd8448eb211c80319c'

const waitForRows = (page, count) =>
  page.waitForFunction(
    (count) => document.querySelectorAll('[aria-label=Lines] [role=listitem]').length === count,
    count,
  )
const open = (page, server, query) => page.goto(`${server.url}/?${new URLSearchParams({ query })}`)
const editor = (page) => page.locator('.search .cm-content')

/** Starts a server on which one trace has five lines, each with the ID in another place. */
async function startTraceServer(config) {
  const server = await Server.start('trace', config)
  const entry = (second, line, metadata = {}) => [[String(START + BigInt(second) * 1_000_000_000n), line, metadata]]
  await server.push([
    { stream: { app: 'edge' }, values: makeEntries(200, (i) => `GET /cart trace=${String(i).padEnd(32, 'c')}`) },
    { stream: { app: 'edge' }, values: entry(1, `POST /checkout [${TRACE}] 502`) },
    { stream: { app: 'cart' }, values: entry(2, JSON.stringify({ msg: 'cart locked', traceId: TRACE })) },
    { stream: { app: 'pay' }, values: entry(3, 'order 4712 failed', { trace_id: TRACE }) },
    {
      stream: { app: 'bank' },
      values: entry(4, 'card declined', { traceparent: `00-${TRACE}-b7ad6b71692033-01` }),
    },
    { stream: { app: 'refund', trace: TRACE.toUpperCase() }, values: entry(5, 'refund queued') },
  ])
  return server
}

export default {
  async 'task: finds all lines of a trace'({ page }) {
    const server = await startTraceServer()
    const act = await startTask(page, server)
    await act(() => search(page, TRACE))
    await waitForRows(page, 5)
    await waitVisible(page.locator('.row mark', { hasText: TRACE }))
    await page.getByRole('button', { name: 'LogQL' }).click()
    await waitVisible(page.getByRole('region', { name: 'LogQL' }).getByText(`token("${TRACE}")`))
    await screenshot(page, 'search-trace')
    await checkAccessibility(page)
  },

  async 'finds the same trace from one of its lines'({ page }) {
    const server = await startTraceServer()
    await open(page, server, 'order failed')
    await rows(page, 'order 4712').locator('[aria-expanded]').click()
    await page.getByRole('button', { name: 'Same trace_id' }).click()
    await waitForRows(page, 5)
    await waitVisible(page.locator('.filters li', { hasText: `has “${TRACE}” as a whole` }))
  },

  async 'works for a strict tenant with required labels'({ page }) {
    const server = await startTraceServer('limits_config: {loki_strict: true, required_labels: [app]}')
    await page.goto(server.url)
    await waitVisible(rows(page, 'refund queued'))
    await search(page, TRACE)
    await waitForRows(page, 5)
  },

  async 'finds streams without a service name'({ page }) {
    const server = await Server.start('unnamed', 'limits_config: {discover_service_name: []}')
    await server.push(
      [{ host: 'a' }, { job: 'b' }].map((stream) => ({ stream, values: makeEntries(1, () => 'up') })),
    )
    await page.goto(server.url)
    await waitForRows(page, 2)
  },

  async 'finds words in any order and case, and shows their LogQL'({ page }) {
    const server = await Server.start('words')
    const lines = ['CUDA out of memory', 'memory is fine', 'cuda memory check passed in main()']
    await server.push([{ stream: { app: 'a' }, values: makeEntries(3, (i) => lines[i]) }])
    await open(page, server, 'memory cuda')
    await waitForRows(page, 2)
    const marks = await rows(page, 'out of').locator('mark').allInnerTexts()
    expect(marks.join() === 'CUDA,memory', `both words are highlighted, got ${marks}`)

    // Enter submits the text. It must not accept the completion of `-ch` to a function.
    await editor(page).click()
    await page.keyboard.press('End')
    await page.keyboard.type(' -ch')
    await page.keyboard.press('Enter')
    await waitForRows(page, 1)
    await page.getByRole('button', { name: 'LogQL' }).click()
    await page.getByRole('button', { name: 'Edit as LogQL' }).click()
    await waitVisible(editor(page).getByText('"ch"'))
    await page.getByRole('button', { name: 'Remove != line("ch")' }).click()
    await waitForRows(page, 2)

    await search(page, 'main()')
    await waitForRows(page, 1)
    await search(page, 'sum by (app) (')
    await waitVisible(page.locator('.search [role=alert]', { hasText: 'parse error' }))
  },

  async 'narrows a search by a click'({ page, server }) {
    await open(page, server, 'user.id=1 level=error')
    await waitForRows(page, 17)
    await rows(page, 'bounce 49').locator('[aria-expanded]').click()
    await page.getByRole('button', { name: 'Filter by msg = bounce 49' }).click()
    await waitForRows(page, 1)
    await waitVisible(page.locator('.filters li', { hasText: 'user.id is 1' }))
    await screenshot(page, 'search-chips')
  },

  async 'a word can follow a click, and a selector'({ page, server }) {
    await page.goto(server.url)
    await page.getByTitle('Filter by app = shop').click()
    await waitVisible(editor(page).getByText('app:shop'))
    await editor(page).click()
    await page.keyboard.press('End')
    await page.keyboard.type(' declined OR bounce\n')
    await waitForRows(page, 5)
    await waitVisible(editor(page).getByText('(declined OR bounce)'))

    await search(page, '')
    await editor(page).click()
    await page.keyboard.insertText('{app="mail"}')
    await page.keyboard.type(' bounce\n')
    await waitForRows(page, 50)
  },

  async 'takes the habits of other tools, and says how it read them'({ page, server }) {
    await page.goto(server.url)
    for (const [text, count, reading] of [
      ['declined OR "bounce 7"', 6, 'contains “declined” or contains “bounce 7”'],
      ['level:ERR NOT user.id:(0 OR 1)', 16, 'user.id is none of 0, 1'],
      ['app:sh* /order \\d paid/', 9, 'label app is like sh*'],
    ]) {
      await search(page, text)
      await waitForRows(page, count)
      await waitVisible(page.locator('.filters li', { hasText: reading }))
    }
  },

  async 'completes names and values'({ page, server }) {
    await page.goto(server.url)
    await editor(page).click()
    for (const [keys, option] of [
      ['bounce ap', 'app'],
      ['m', 'mail'],
      [' user_', 'user_id'],
      ['2', '2'],
    ]) {
      await page.keyboard.type(keys)
      await waitVisible(page.locator('.cm-completionLabel', { hasText: new RegExp(`^${option}$`) }))
      // The editor ignores keys for a moment after the list has opened.
      await page.waitForTimeout(200)
      await page.keyboard.press('Tab')
    }
    await page.keyboard.press('Enter')
    await waitForRows(page, 16)
    expect((await editor(page).innerText()) === 'bounce app:mail user_id=2', await editor(page).innerText())
  },

  async 'an empty result names the term, and offers what finds lines'({ page, server }) {
    await open(page, server, 'app:mail bonuce')
    await waitVisible(page.getByText('No line in this time range matches “bonuce”.'))
    await checkAccessibility(page)
    await screenshot(page, 'search-empty')
    await page.getByRole('link', { name: 'Search without it' }).click()
    await waitForRows(page, 50)

    await search(page, 'declined or bounce')
    await page.getByRole('link', { name: 'declined OR bounce' }).last().click()
    await waitForRows(page, 55)
  },

  async 'an empty result leads to older logs, and shows rejected pushes'({ page }) {
    const server = await Server.start('old', 'limits_config: {reject_old_samples_max_age: 2400h}')
    const daysAgo = (days) => [
      { stream: { app: 'a' }, values: makeEntries(1, () => 'ancient', 1n, START - days * 86400_000_000_000n) },
    ]
    const rejection = await server.push(daysAgo(200n)).catch((error) => error)
    expect(rejection, 'the push is rejected')
    await page.goto(server.url)
    await waitVisible(page.getByRole('region', { name: 'Rejected pushes' }).getByText(/1 line in 1 push/))
    await checkAccessibility(page)
    await screenshot(page, 'search-rejected')

    await server.push(daysAgo(90n))
    await waitVisible(page.getByText('All logs are older than this time range.'))
    await page.getByRole('link', { name: /^Go to the nearest/ }).click()
    await waitVisible(rows(page, 'ancient'))
    await pageLink(page, 'Status').click()
    await waitVisible(page.getByText('greater than max sample age'))
  },

  async 'keeps what is typed while a search is translated'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(editor(page))
    const translation = new Promise((resolve) => page.route(/v1\/search\?text=declined/, resolve))
    await search(page, 'declined')
    const route = await translation
    await editor(page).click()
    await page.keyboard.press('End')
    await page.keyboard.type(' card')
    await route.continue()
    await waitForRows(page, 5)
    const text = await editor(page).innerText()
    expect(text === 'declined card', `the field keeps the new word, got ${text}`)
  },

  async 'keeps a history'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(editor(page))
    for (const text of ['declined', 'bounce', 'declined', 'order paid']) await search(page, text)
    await page.goto(server.url)
    await editor(page).click()
    await page.keyboard.type('draft')
    const press = async (key, expected) => {
      await page.keyboard.press(key)
      const text = await editor(page).innerText()
      expect(text === expected, `${key} shows ${expected}, got ${text}`)
    }
    await press('ArrowUp', 'order paid')
    await press('ArrowUp', 'declined')
    await press('ArrowDown', 'order paid')
    await press('ArrowDown', 'draft')

    const button = page.getByRole('button', { name: 'History' })
    await button.press('Enter')
    await waitVisible(page.locator('.history .panel button:focus'))
    await screenshot(page, 'search-history')
    await checkAccessibility(page)
    await page.keyboard.press('ArrowDown')
    await page.keyboard.press('Enter')
    await waitForRows(page, 5)
    await page.setViewportSize({ width: 420, height: 800 })
    await screenshot(page, 'search-narrow')
    await button.click()
    await page.getByRole('button', { name: 'Clear history' }).click()
    await page.reload()
    await button.click()
    await waitVisible(page.getByText('Your searches will appear here.'))
  },
}
