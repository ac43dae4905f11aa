// The main flows of the UI: searching, filtering, pagination, live tail and signing in.
import { spawnSync } from 'node:child_process'
import { randomUUID } from 'node:crypto'
import { readFileSync, writeFileSync } from 'node:fs'
import { get } from 'node:http'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { START, Server, binary, expect, makeEntries, rows, search, tempDir, waitVisible } from './harness.mjs'

export default {
  async 'welcome screen shows a working push command'({ page }) {
    const server = await Server.start('empty')
    try {
      await page.goto(server.url)
      await waitVisible(page.getByText('ready to receive logs'))
      const command = await page.locator('.welcome pre').innerText()
      const result = spawnSync('bash', ['-c', command], { encoding: 'utf8' })
      expect(result.status === 0, 'the displayed command succeeds')
      await waitVisible(rows(page, 'the first line'))
    } finally {
      await server.close()
    }
  },

  async 'measures time to first lines'({ browser }) {
    const server = await Server.start('demo', '', 'demo')
    try {
      const times = []
      while (times.length < 9) {
        const context = await browser.newContext({ viewport: { width: 1400, height: 900 } })
        await context.addInitScript(() => {
          // A timer set in an animation frame callback fires after that frame is painted.
          const poll = () => {
            if (document.querySelector('.row')) setTimeout(() => (window.shownAfter = performance.now()))
            else requestAnimationFrame(poll)
          }
          poll()
        })
        const page = await context.newPage()
        await page.goto(server.url, { waitUntil: 'commit' })
        times.push(await (await page.waitForFunction(() => window.shownAfter)).jsonValue())
        await context.close()
      }
      return `${Math.round(times.sort((a, b) => a - b)[4])} ms (median of ${times.length} cold loads)`
    } finally {
      await server.close()
    }
  },

  async 'editor upgrade preserves text and selection'({ page, server }) {
    const pressKeys = async (keys) => {
      for (const key of keys) await page.keyboard.press(key)
    }
    // Opening the tenant form before the editor loads unmounts and remounts the search field.
    await page.addInitScript(() => localStorage.setItem('tenant', 'fake'))
    const intercepted = new Promise((resolve) => page.route('**/ui/editor.js', resolve))
    await page.goto(server.url)
    const editorRoute = await intercepted
    await page.getByRole('button', { name: 'fake' }).click()
    await page.getByRole('button', { name: 'Show logs' }).click()
    await pressKeys('/order 49')
    const before = await page.locator('.search').boundingBox()
    await page.keyboard.press('Shift+ArrowLeft')
    await editorRoute.continue()
    const editor = page.locator('.search .cm-content')
    await waitVisible(editor)
    expect((await editor.innerText()) === 'order 49', `the text is preserved, got ${await editor.innerText()}`)
    const { width, height } = await page.locator('.search').boundingBox()
    expect(width === before.width && height === before.height, 'the search field keeps its size')
    await pressKeys('8')
    await page.keyboard.press('Enter')
    await waitVisible(rows(page, 'order 48'))
    expect((await page.locator('.cm-editor').count()) === 1, 'exactly one editor exists')
    expect(page.url().endsWith('?tenant=fake&query=order+48'), `the selected digit was replaced: ${page.url()}`)
  },

  async 'highlights search terms and reports parse errors'({ page, server }) {
    await page.goto(server.url)
    await search(page, 'declined')
    await waitVisible(page.locator('.row mark', { hasText: 'Declined' }))
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 5)
    await search(page, '{app="shop"} |= ')
    await waitVisible(page.locator('.search [role=alert]', { hasText: 'parse error' }))
  },

  async 'filters by label value, parsed field and level'({ page, server }) {
    await page.goto(server.url)
    await page.locator('.value', { hasText: 'mail' }).click()
    await waitVisible(page.locator('.filters', { hasText: 'mail' }))
    await rows(page, 'bounce 49').locator('.row-summary').click()
    await page.getByRole('button', { name: 'Filter by user_id = 1' }).click()
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 17)
    await page.getByRole('button', { name: 'Remove app:mail' }).click()
    await page.goto(server.url)
    await page.locator('.legend button', { hasText: 'error' }).click()
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 50)
  },

  async 'marks fields that have a field column'({ page }) {
    const server = await Server.start('field-columns', 'ingester: {field_columns: true}')
    try {
      const line = (i) => JSON.stringify({ status: i % 2 ? 200 : 500, request: randomUUID() })
      await server.push([{ stream: { app: 'api' }, values: makeEntries(600, line) }])
      const name = (field) => page.locator('.field .name span', { hasText: field }).first()
      await page.goto(server.url)
      await waitVisible(name('status'))
      expect((await page.getByTitle(/^Field column/).count()) === 0, 'no field is marked before the flush')
      await fetch(`${server.url}/flush`, { method: 'POST' })
      await page.reload()
      await waitVisible(page.getByTitle(/^Field column/).and(name('status')))
      expect(
        (await page.getByTitle(/^Field column/).count()) === 1,
        'the field of long, distinct values is not marked',
      )
    } finally {
      await server.close()
    }
  },

  async 'shows the plan of log and metric queries'({ page }) {
    const server = await Server.start('plan')
    try {
      await server.push([{ stream: { app: 'api' }, values: makeEntries(60, (i) => `request ${i}`) }])
      await fetch(`${server.url}/flush`, { method: 'POST' })
      const plan = page.getByRole('region', { name: 'Query plan' })
      const openPlan = async (query) => {
        await page.goto(`${server.url}/?query=${encodeURIComponent(query)}`)
        await page.getByRole('button', { name: /^View/ }).click()
        await page.getByRole('checkbox', { name: 'Query plan' }).check()
        await page.keyboard.press('Escape')
      }
      await openPlan('{app="api"}')
      await waitVisible(plan.getByRole('row', { name: /^stream_index 1 – 60 / }))
      await search(page, '{app="api"} |= "request"')
      await waitVisible(plan.getByRole('row', { name: /^id_filter 1 no filter requires an ID/ }))
      await openPlan('sum(count_over_time({app="api"} |= "request" [1m]))')
      await waitVisible(plan.getByRole('row', { name: /^rollup 1 the query reads lines/ }))
    } finally {
      await server.close()
    }
  },

  async 'histogram drag zooms in and browser back restores the range'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(page.locator('.bar i'))
    const box = await page.locator('.plot').boundingBox()
    await page.mouse.move(box.x + box.width * 0.2, box.y + 20)
    await page.mouse.down()
    await page.mouse.move(box.x + box.width * 0.5, box.y + 20, { steps: 4 })
    await page.mouse.up()
    await waitVisible(page.getByText('No logs in this time range'))
    expect(page.url().includes('from='), 'the URL contains the range')
    await page.goBack()
    await waitVisible(page.locator('.row'))
  },

  async 'context view shows surrounding lines'({ page, server }) {
    await page.goto(`${server.url}/?query=${encodeURIComponent('{app="shop"} |= "order 250 "')}`)
    await rows(page, 'order 250 ').locator('.row-summary').click()
    await page.getByRole('button', { name: 'Show context' }).click()
    await waitVisible(page.locator('.row.target', { hasText: 'order 250 ' }))
    await waitVisible(rows(page, 'order 249 '))
    await waitVisible(rows(page, 'order 251 '))
  },

  async 'filters by pattern'({ page, server }) {
    await page.goto(`${server.url}/?tab=patterns`)
    await page.locator('.patterns .pattern', { hasText: 'order' }).first().click()
    await waitVisible(rows(page, 'order'))
    expect((await rows(page, 'bounce').count()) === 0, 'other lines are filtered out')
  },

  async 'live tail handles 500 lines per second and pauses when scrolled'({ page, server }) {
    await page.goto(`${server.url}/?query=${encodeURIComponent('{app="live"}')}`)
    await waitVisible(page.getByText('No lines match in this time range'))
    const now = () => BigInt(Date.now()) * 1_000_000n
    await server.push([{ stream: { app: 'live' }, values: makeEntries(1, () => 'live first', 1n, now()) }])
    await page.getByRole('link', { name: 'Skald' }).click()
    // The previous search may already show the live line, but only the new one has the orders.
    await waitVisible(rows(page, 'order'))
    await waitVisible(rows(page, 'live first'))
    for (let batch = 0; batch < 20; batch++) {
      await server.push([
        { stream: { app: 'live' }, values: makeEntries(50, (i) => `live ${batch * 50 + i}.`, 1000n, now()) },
      ])
      await sleep(100)
    }
    await waitVisible(rows(page, 'live 999.'))
    const texts = await rows(page, /live \d+\./).allInnerTexts()
    const numbers = new Set(texts.map((text) => text.match(/live (\d+)\./)[1]))
    expect(
      numbers.size === 1000 && texts.length === 1000,
      `each of 1000 lines appears once, got ${numbers.size} distinct in ${texts.length} rows`,
    )
    // The list's own scroll listener, which pauses the tail, runs before this one.
    await page.locator('.scroller').evaluate(async (box) => {
      box.scrollTo(0, 3000)
      await new Promise((resolve) => box.addEventListener('scroll', resolve, { once: true }))
    })
    await server.push([{ stream: { app: 'live' }, values: makeEntries(7, (i) => `late ${i}`, 1000n, now()) }])
    await page.locator('.newest', { hasText: '7 new lines' }).click()
    await waitVisible(rows(page, 'late 6'))
    await server.push([{ stream: { app: 'live' }, values: makeEntries(4000, (i) => `flood ${i}.`, 1000n, now()) }])
    await waitVisible(rows(page, 'flood 3999.'))
    await waitVisible(rows(page, 'flood 3950.'))
  },

  async 'paginates 100,000 lines with bounded memory and exports them'({ page, server }) {
    for (let batch = 0; batch < 10; batch++) {
      const start = START + BigInt(batch) * 20_000_000_000n
      // Groups of entries share a timestamp. Pagination must neither skip nor duplicate them.
      await server.push([
        {
          stream: { app: 'many' },
          values: makeEntries(10_000, (i) => `number ${batch * 10_000 + i}`, 1_000_000n, start).map(
            ([, line], i) => [String(start + BigInt(i - (i % 7)) * 1_000_000n), line],
          ),
        },
      ])
    }
    await page.goto(`${server.url}/?query=${encodeURIComponent('{app="many"}')}`)
    await waitVisible(rows(page, 'number 99999'))
    const seenNumbers = new Set()
    for (let steps = 0; steps < 12; steps++) {
      const texts = await page.locator('.row .text').allInnerTexts()
      for (const text of texts) seenNumbers.add(Number(text.match(/\d+/)))
      await page.locator('.scroller').evaluate((box) => box.scrollTo(0, box.scrollHeight - box.clientHeight - 100))
      await page.waitForFunction(
        (last) => [...document.querySelectorAll('.row .text')].at(-1).innerText !== last,
        texts.at(-1),
      )
    }
    const min = Math.min(...seenNumbers)
    expect(
      seenNumbers.size === 100_000 - min && seenNumbers.size > 2500,
      `no line is skipped: ${seenNumbers.size} from ${min}`,
    )
    expect((await page.locator('.row').count()) <= 1800, 'at most 1800 rows are retained')
    const downloadAs = async (format) => {
      await page.getByRole('button', { name: /^Share/ }).click()
      const download = page.waitForEvent('download', { timeout: 40_000 })
      await page.getByRole('button', { name: format, exact: true }).click()
      return readFileSync(await (await download).path())
    }
    const size = 100_000 * 'number \n'.length + 488_890
    expect((await downloadAs('Text')).length === size, 'the text file contains every line once')
    const parquet = await downloadAs('Parquet')
    expect(parquet.subarray(0, 4) + parquet.subarray(-4) === 'PAR1PAR1', 'the Parquet file is complete')
  },

  async 'status tab cancels a query'({ page }) {
    const server = await Server.start('queries')
    try {
      for (let batch = 0; batch < 15; batch++) {
        const start = START + BigInt(batch) * 2_000_000_000n
        await server.push([
          { stream: { app: 'long' }, values: makeEntries(2000, () => 'x'.repeat(1000), 1_000_000n, start) },
        ])
      }
      // This client never reads its response, so its query stays active.
      const query = encodeURIComponent('{app="long"}')
      const stalled = await new Promise((resolve) => get(`${server.url}/api/v1/entries?query=${query}`, resolve))
      await page.goto(`${server.url}/?tab=status`)
      const row = page.locator('.status tr', { hasText: 'app="long"' })
      await row.getByRole('button', { name: 'Cancel' }).click()
      await row.waitFor({ state: 'detached' })
      const isComplete = await new Promise((resolve) => {
        stalled.on('error', () => {}).on('close', () => resolve(stalled.complete))
        stalled.resume()
      })
      expect(!isComplete, 'the client sees a truncated response')
    } finally {
      await server.close()
    }
  },

  async 'reconnects after a server restart'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(page.locator('.row'))
    await server.stop()
    await waitVisible(page.getByText('Cannot reach the server'))
    expect((await page.locator('.row').count()) > 0, 'the lines remain visible')
    await server.run()
    await page.getByText('Cannot reach the server').waitFor({ state: 'detached', timeout: 15_000 })
  },

  async 'says that a frozen server does not answer'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(page.locator('.row'))
    server.process.kill('SIGSTOP')
    try {
      await page.getByText('Cannot reach the server').waitFor({ timeout: 90_000 })
    } finally {
      server.process.kill('SIGCONT')
    }
    await page.getByText('Cannot reach the server').waitFor({ state: 'detached', timeout: 15_000 })
  },

  async 'handles 10,000 label names'({ page }) {
    const server = await Server.start('labels')
    try {
      const stream = (i) => ({
        stream: { app: 'odd', [`label_${i}`]: 'x' },
        values: [[String(START + BigInt(i)), `with ${i}`]],
      })
      await server.push(Array.from({ length: 10_000 }, (_, i) => stream(i)))
      await page.goto(server.url)
      await waitVisible(rows(page, 'with 9999'))
      await page.getByRole('searchbox', { name: 'Find a field' }).fill('label_777')
      await page
        .locator('.fields .name', { hasText: /^label_7771/ })
        .getByRole('button')
        .first()
        .click()
      await page.locator('.value', { hasText: 'x' }).last().click()
      await page.waitForFunction(() => document.querySelectorAll('.row').length === 1)
    } finally {
      await server.close()
    }
  },

  async 'lists labels with numeric values'({ page }) {
    const server = await Server.start('numeric')
    try {
      await server.push(
        ['0', '1'].map((rank) => ({ stream: { app: 'a', rank }, values: makeEntries(1, () => 'x') })),
      )
      await page.goto(server.url)
      await page.locator('.fields').getByRole('button', { name: /^rank/ }).click()
      await page.getByTitle('Filter by rank = 1').waitFor()
    } finally {
      await server.close()
    }
  },

  async 'handles 10,000 values of one label'({ page }) {
    const server = await Server.start('values')
    try {
      const streams = Array.from({ length: 10_000 }, (_, i) => ({
        stream: { app: 'pods', pod: `pod-${i}` },
        values: [[String(START + BigInt(i)), `from ${i}`]],
      }))
      await server.push(streams)
      await page.goto(server.url)
      await waitVisible(rows(page, 'from 9999'))
      await search(page, '{pod="pod-777"}')
      await page.waitForFunction(() => document.querySelectorAll('.row').length === 1)
    } finally {
      await server.close()
    }
  },

  async 'signs in with basic authentication'({ browser }) {
    const hash = spawnSync(binary, ['auth', 'hash'], { input: 'secret-words', encoding: 'utf8' }).stdout.trim()
    const users = join(tempDir, 'accounts.yaml')
    writeFileSync(users, `users:\n- {name: ada, ${hash}, tenants: [team], permissions: [read, write]}\n`)
    const server = await Server.start('users', `auth: {file: ${JSON.stringify(users)}}`)
    try {
      server.headers = { Authorization: `Basic ${btoa('ada:secret-words')}` }
      await server.push([{ stream: { app: 'private' }, values: makeEntries(3, (i) => `private ${i}`) }])
      const anonymous = await fetch(server.url, { headers: { Accept: 'text/html' } })
      expect(process.env.SOURCES || anonymous.status === 401, 'unauthenticated requests get 401')
      const context = await browser.newContext({ httpCredentials: { username: 'ada', password: 'secret-words' } })
      const page = await context.newPage()
      await page.goto(server.url)
      await waitVisible(rows(page, 'private 2'))
      await context.close()
    } finally {
      await server.close()
    }
  },
}
