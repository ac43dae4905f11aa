// Tries the page in a real browser, against servers that it starts itself: `node test/test.mjs BINARY [CHROMIUM] [ONLY]`.
// With SOURCES=1 in the environment it tries the page as it is in src/, not the one in the binary.
import { spawn, spawnSync } from 'node:child_process'
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { get } from 'node:http'
import { createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as pause } from 'node:timers/promises'
import { chromium } from 'playwright-core'

const [binary, executablePath = '/usr/bin/chromium', only = ''] = process.argv.slice(2)
const folder = mkdtempSync(join(tmpdir(), 'skald-page-'))

const freePort = () =>
  new Promise((done) => {
    const server = createServer().listen(0, '127.0.0.1', () => {
      const { port } = server.address()
      server.close(() => done(port))
    })
  })

/** A server of Skald with a folder of its own. */
class Server {
  static async start(name, config = '', command = 'serve') {
    const server = new Server()
    server.command = command
    server.folder = join(folder, name)
    server.config = join(folder, `${name}.yaml`)
    server.port = await freePort()
    server.base = `http://127.0.0.1:${server.port}`
    writeFileSync(server.config, config)
    await server.run()
    if (process.env.SOURCES) {
      const port = await freePort()
      server.page = spawn('node', ['dev.mjs', port, server.base], { stdio: 'ignore' })
      server.base = `http://127.0.0.1:${port}`
      await server.isReady()
    }
    return server
  }

  async run() {
    const listen = ['--listen', `127.0.0.1:${this.port}`, '--data', this.folder, '--config.file', this.config]
    this.process = spawn(binary, [this.command, ...listen], { stdio: 'ignore' })
    await this.isReady()
  }

  async isReady() {
    for (let tries = 0; tries < 300; tries++) {
      if ((await fetch(`${this.base}/ready`).catch(() => undefined))?.ok) return
      await pause(100)
    }
    throw new Error('the server does not become ready')
  }

  async end() {
    await this.stop()
    this.page?.kill()
  }

  async stop() {
    if (this.process.exitCode !== null) return
    const ended = new Promise((done) => this.process.on('exit', done))
    this.process.kill()
    await ended
  }

  async push(streams) {
    const body = JSON.stringify({ streams })
    const answer = await fetch(`${this.base}/loki/api/v1/push`, {
      method: 'POST',
      headers: { 'Content-Type': 'application/json', ...this.headers },
      body,
    })
    if (!answer.ok) throw new Error(`push: ${answer.status} ${await answer.text()}`)
  }
}

const BEGIN = BigInt(Date.now()) * 1_000_000n - 600_000_000_000n
/** Returns entries, `apart` nanoseconds after each other. */
const entries = (count, line, apart = 1_000_000n, begin = BEGIN) =>
  Array.from({ length: count }, (_, i) => [String(begin + BigInt(i) * apart), line(i)])

function check(holds, what) {
  if (!holds) throw new Error(`it does not hold that ${what}`)
}

const search = async (page, text) => {
  await page.locator('.search').click()
  await page.keyboard.press('ControlOrMeta+a')
  await page.keyboard.insertText(text)
  await page.keyboard.press('Escape')
  await page.locator('.search').click()
  await page.keyboard.press('Control+Enter')
}
const rows = (page, text) => page.locator('.row', { hasText: text })
const seen = (locator) => locator.first().waitFor({ timeout: 15_000 })

const TESTS = {
  async 'an empty store says how to send the first line, and shows it'({ page }) {
    const server = await Server.start('empty')
    try {
      await page.goto(server.base)
      await seen(page.getByText('waits for logs'))
      const command = await page.locator('.welcome pre').innerText()
      const sent = spawnSync('bash', ['-c', command], { encoding: 'utf8' })
      check(sent.status === 0, 'the command that is shown works')
      await seen(rows(page, 'the first line'))
    } finally {
      await server.end()
    }
  },

  async 'the first lines of the example are there soon'({ browser }) {
    const server = await Server.start('example', '', 'demo')
    try {
      const times = []
      while (times.length < 9) {
        const context = await browser.newContext({ viewport: { width: 1400, height: 900 } })
        await context.addInitScript(() => {
          // A timer that is set before a frame is drawn ends after it.
          const look = () => {
            if (document.querySelector('.row')) setTimeout(() => (window.shownAfter = performance.now()))
            else requestAnimationFrame(look)
          }
          look()
        })
        const page = await context.newPage()
        await page.goto(server.base, { waitUntil: 'commit' })
        times.push(await (await page.waitForFunction(() => window.shownAfter)).jsonValue())
        await context.close()
      }
      return `${Math.round(times.sort((a, b) => a - b)[4])} ms, the median of ${times.length} first visits`
    } finally {
      await server.end()
    }
  },

  async 'what is typed before the editor is there stays, with its selection'({ page, server }) {
    const typed = async (keys) => {
      for (const key of keys) await page.keyboard.press(key)
    }
    // Another tenant is asked for meanwhile, which takes the field off the page and puts it back.
    await page.addInitScript(() => localStorage.setItem('tenant', 'fake'))
    const held = new Promise((done) => page.route('**/ui/editor.js', done))
    await page.goto(server.base)
    const editorCode = await held
    await page.getByRole('button', { name: 'fake' }).click()
    await page.getByRole('button', { name: 'Show the logs' }).click()
    await typed('/order 49')
    const plain = await page.locator('.search').boundingBox()
    await page.keyboard.press('Shift+ArrowLeft')
    await editorCode.continue()
    const editor = page.locator('.search .cm-content')
    await seen(editor)
    check((await editor.innerText()) === 'order 49', `the words stay, not ${await editor.innerText()}`)
    const { width, height } = await page.locator('.search').boundingBox()
    check(width === plain.width && height === plain.height, 'nothing moves')
    await typed('8')
    await page.keyboard.press('Enter')
    await seen(rows(page, 'order 48'))
    check((await page.locator('.cm-editor').count()) === 1, 'there is one editor')
    check(page.url().endsWith('?query=order+48'), `the selected digit was replaced: ${page.url()}`)
  },

  async 'words are found, a wrong query is explained where it is wrong'({ page, server }) {
    await page.goto(server.base)
    await search(page, 'declined')
    await seen(page.locator('.row mark', { hasText: 'Declined' }))
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 5)
    await search(page, '{app="shop"} |= ')
    await seen(page.locator('.search [role=alert]', { hasText: 'parse error' }))
  },

  async 'filters are clicks: a value, a level, a field of a line'({ page, server }) {
    await page.goto(server.base)
    await page.locator('.value', { hasText: 'mail' }).click()
    await seen(page.locator('.filters', { hasText: 'mail' }))
    await rows(page, 'bounce 49').locator('.head').click()
    await page.getByRole('button', { name: 'Only lines with user_id 1' }).click()
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 17)
    await page.getByRole('button', { name: /^Remove app/ }).click()
    await page.goto(server.base)
    await page.locator('.legend button', { hasText: 'error' }).click()
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 50)
  },

  async 'fields that stored blocks have columns for are marked as quick'({ page }) {
    const server = await Server.start('quick', 'ingester: {field_columns: true}')
    try {
      const line = (i) => JSON.stringify({ status: i % 2 ? 200 : 500, request: `r${i * 7919}` })
      await server.push([{ stream: { app: 'api' }, values: entries(600, line) }])
      const name = (field) => page.locator('.field .name span', { hasText: field }).first()
      await page.goto(server.base)
      await seen(name('status'))
      check((await page.getByTitle(/^Quick/).count()) === 0, 'nothing is quick that is only in memory')
      await fetch(`${server.base}/flush`, { method: 'POST' })
      await page.reload()
      await seen(page.getByTitle(/^Quick/).and(name('status')))
      check((await page.getByTitle(/^Quick/).count()) === 1, 'the field with a value for each line is not')
    } finally {
      await server.end()
    }
  },

  async 'dragging over the bars chooses a range, and back returns'({ page, server }) {
    await page.goto(server.base)
    await seen(page.locator('.bar i'))
    const box = await page.locator('.plot').boundingBox()
    await page.mouse.move(box.x + box.width * 0.2, box.y + 20)
    await page.mouse.down()
    await page.mouse.move(box.x + box.width * 0.5, box.y + 20, { steps: 4 })
    await page.mouse.up()
    await seen(page.getByText('No lines in this range'))
    check(page.url().includes('from='), 'the address has the range')
    await page.goBack()
    await seen(page.locator('.row'))
  },

  async 'context shows what came before and after'({ page, server }) {
    await page.goto(`${server.base}/?query=${encodeURIComponent('{app="shop"} |= "order 250 "')}`)
    await rows(page, 'order 250 ').locator('.head').click()
    await page.getByRole('button', { name: 'Before and after' }).click()
    await seen(page.locator('.row.meant', { hasText: 'order 250 ' }))
    await seen(rows(page, 'order 249 '))
    await seen(rows(page, 'order 251 '))
  },

  async 'patterns lead to their lines'({ page, server }) {
    await page.goto(`${server.base}/?tab=patterns`)
    await page.locator('.patterns .pattern', { hasText: 'order' }).first().click()
    await seen(rows(page, 'order'))
    check((await rows(page, 'bounce').count()) === 0, 'other lines are gone')
  },

  async 'new lines come in, 500 a second, and wait while somebody reads'({ page, server }) {
    await page.goto(`${server.base}/?query=${encodeURIComponent('{app="live"}')}`)
    await seen(page.getByText('No lines in this range'))
    const now = () => BigInt(Date.now()) * 1_000_000n
    await server.push([{ stream: { app: 'live' }, values: entries(1, () => 'live first', 1n, now()) }])
    await page.locator('.name').click()
    await seen(rows(page, 'live first'))
    for (let part = 0; part < 20; part++) {
      await server.push([
        { stream: { app: 'live' }, values: entries(50, (i) => `live ${part * 50 + i}.`, 1000n, now()) },
      ])
      await pause(100)
    }
    await seen(rows(page, 'live 999.'))
    const texts = await rows(page, /live \d+\./).allInnerTexts()
    const numbers = new Set(texts.map((text) => text.match(/live (\d+)\./)[1]))
    check(
      numbers.size === 1000 && texts.length === 1000,
      `each of 1000 lines is there once, not ${numbers.size} in ${texts.length}`,
    )
    await page.locator('.scroller').evaluate((box) => box.scrollTo(0, 3000))
    await pause(300)
    await server.push([{ stream: { app: 'live' }, values: entries(7, (i) => `late ${i}`, 1000n, now()) }])
    await page.locator('.newest', { hasText: '7 new lines' }).click()
    await seen(rows(page, 'late 6'))
    await server.push([{ stream: { app: 'live' }, values: entries(4000, (i) => `flood ${i}.`, 1000n, now()) }])
    await seen(rows(page, 'flood 3999.'))
    await seen(rows(page, 'flood 3950.'))
  },

  async '100,000 lines are scrolled in little memory, and saved'({ page, server }) {
    for (let part = 0; part < 10; part++) {
      const begin = BEGIN + BigInt(part) * 20_000_000_000n
      // Several lines have the same time, and none may be lost or repeated.
      await server.push([
        {
          stream: { app: 'many' },
          values: entries(10_000, (i) => `number ${part * 10_000 + i}`, 1_000_000n, begin).map(([, line], i) => [
            String(begin + BigInt(i - (i % 7)) * 1_000_000n),
            line,
          ]),
        },
      ])
    }
    await page.goto(`${server.base}/?query=${encodeURIComponent('{app="many"}')}`)
    await seen(rows(page, 'number 99999'))
    const found = new Set()
    for (let steps = 0; steps < 12; steps++) {
      const texts = await page.locator('.row .text').allInnerTexts()
      for (const text of texts) found.add(Number(text.match(/\d+/)))
      await page.locator('.scroller').evaluate((box) => box.scrollTo(0, box.scrollHeight - box.clientHeight - 100))
      await page.waitForFunction(
        (last) => [...document.querySelectorAll('.row .text')].at(-1).innerText !== last,
        texts.at(-1),
      )
    }
    const least = Math.min(...found)
    check(found.size === 100_000 - least && found.size > 2500, `no line is left out: ${found.size} from ${least}`)
    check((await page.locator('.row').count()) <= 1800, 'few lines are kept')
    const save = async (format) => {
      await page.getByRole('button', { name: /^Share/ }).click()
      const saving = page.waitForEvent('download', { timeout: 40_000 })
      await page.getByRole('button', { name: format }).click()
      return readFileSync(await (await saving).path())
    }
    const size = 100_000 * 'number \n'.length + 488_890
    check((await save('As text')).length === size, 'the file has every line once')
    const table = await save('As Parquet')
    check(table.subarray(0, 4) + table.subarray(-4) === 'PAR1PAR1', 'the other file is whole, too')
  },

  async 'runs show their ranks, errors and restarts'({ page, server }) {
    const stream = (rank, start) => ({
      stream: {
        app: 'trainer',
        pod: `trainer-${rank}`,
        filename: `/var/log/pods/x_trainer-${rank}_1/main/${start}.log`,
      },
      values: entries(20, (i) =>
        JSON.stringify({ level: i === 19 && !start ? 'error' : 'info', msg: `step ${i}`, run_id: 'run-7', rank }),
      ).map(([at, line]) => [String(BigInt(at) + BigInt(start) * 60_000_000_000n), line]),
    })
    await server.push([stream(0, 0), stream(0, 1), stream(1, 0)])
    await page.goto(`${server.base}/?tab=runs&query=${encodeURIComponent('{app="trainer"}')}`)
    const run = page.locator('.runs tr', { hasText: 'run-7' })
    await seen(run)
    const cells = await run.locator('.number').allInnerTexts()
    check(cells.slice(2).join() === '60,2,1', `60 lines, 2 errors and 1 restart, not ${cells}`)
    await run.getByRole('button', { name: 'Parts of run-7' }).click()
    await page.locator('.part .link', { hasText: 'rank 1' }).click()
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 20)
  },

  async 'who runs the store sees alerts, and ends a query'({ page }) {
    const server = await Server.start(
      'queries',
      `limits_config: {ingestion_rate_mb: 100, ingestion_burst_size_mb: 100,
        per_stream_rate_limit: 100MB, per_stream_rate_limit_burst: 100MB}`,
    )
    try {
      const labels = { alertname: 'TooManyErrors' }
      const alert = { labels, annotations: {}, state: 'firing', activeAt: '2026-01-01T00:00:00Z' }
      const answer = { json: { status: 'success', data: { alerts: [alert] } } }
      await page.route('**/prometheus/api/v1/alerts', (route) => route.fulfill(answer))
      for (let part = 0; part < 15; part++) {
        const begin = BEGIN + BigInt(part) * 2_000_000_000n
        await server.push([
          { stream: { app: 'long' }, values: entries(2000, () => 'x'.repeat(1000), 1_000_000n, begin) },
        ])
      }
      // A client that does not read its answer.
      const query = encodeURIComponent('{app="long"}')
      const slow = await new Promise((done) => get(`${server.base}/api/v1/entries?query=${query}`, done))
      await page.goto(`${server.base}/?tab=store`)
      await seen(page.getByText('TooManyErrors'))
      const row = page.locator('.store tr', { hasText: 'app="long"' })
      await row.getByRole('button', { name: 'End it' }).click()
      await row.waitFor({ state: 'detached' })
      const isWhole = await new Promise((done) => {
        slow.on('error', () => {}).on('close', () => done(slow.complete))
        slow.resume()
      })
      check(!isWhole, 'the client notices that its answer is not whole')
    } finally {
      await server.end()
    }
  },

  async 'a server that went away is waited for'({ page, server }) {
    await page.goto(server.base)
    await seen(page.locator('.row'))
    await server.stop()
    await seen(page.getByText('The server does not answer'))
    check((await page.locator('.row').count()) > 0, 'the lines stay')
    await server.run()
    await page.getByText('The server does not answer').waitFor({ state: 'detached', timeout: 15_000 })
  },

  async 'there may be 10,000 labels'({ page }) {
    const server = await Server.start('labels', 'limits_config: {max_global_streams_per_user: 0}')
    try {
      const stream = (i) => ({
        stream: { app: 'odd', [`label_${i}`]: 'x' },
        values: [[String(BEGIN + BigInt(i)), `with ${i}`]],
      })
      await server.push(Array.from({ length: 10_000 }, (_, i) => stream(i)))
      await page.goto(server.base)
      await seen(rows(page, 'with 9999'))
      await page.getByRole('searchbox', { name: 'Find a field' }).fill('label_777')
      await page
        .locator('.fields .name', { hasText: /^label_7771/ })
        .getByRole('button')
        .first()
        .click()
      await page.locator('.value', { hasText: 'x' }).last().click()
      await page.waitForFunction(() => document.querySelectorAll('.row').length === 1)
    } finally {
      await server.end()
    }
  },

  async 'a label may have 10,000 values'({ page }) {
    const server = await Server.start('values', 'limits_config: {max_global_streams_per_user: 0}')
    try {
      const streams = Array.from({ length: 10_000 }, (_, i) => ({
        stream: { app: 'pods', pod: `pod-${i}` },
        values: [[String(BEGIN + BigInt(i)), `from ${i}`]],
      }))
      await server.push(streams)
      await page.goto(server.base)
      await seen(rows(page, 'from 9999'))
      await search(page, '{pod="pod-777"}')
      await page.waitForFunction(() => document.querySelectorAll('.row').length === 1)
    } finally {
      await server.end()
    }
  },

  async 'users sign in with their password'({ browser }) {
    const hash = spawnSync(binary, ['auth', 'hash'], { input: 'secret-words', encoding: 'utf8' }).stdout.trim()
    const users = join(folder, 'accounts.yaml')
    writeFileSync(users, `users:\n- {name: ada, ${hash}, tenants: [team], rights: [read, write]}\n`)
    const server = await Server.start('users', `auth: {file: ${JSON.stringify(users)}}`)
    try {
      server.headers = { Authorization: `Basic ${btoa('ada:secret-words')}` }
      await server.push([{ stream: { app: 'private' }, values: entries(3, (i) => `private ${i}`) }])
      const stranger = await fetch(server.base, { headers: { Accept: 'text/html' } })
      check(process.env.SOURCES || stranger.status === 401, 'strangers do not see the page')
      const context = await browser.newContext({ httpCredentials: { username: 'ada', password: 'secret-words' } })
      const page = await context.newPage()
      await page.goto(server.base)
      await seen(rows(page, 'private 2'))
      await context.close()
    } finally {
      await server.end()
    }
  },
}

const browser = await chromium.launch({ executablePath, args: ['--no-sandbox'] })
const server = await Server.start('main')
await server.push([
  { stream: { app: 'shop' }, values: entries(500, (i) => `order ${i} ${i % 100 ? 'paid' : 'Declined'}`) },
  {
    stream: { app: 'mail' },
    values: entries(50, (i) => JSON.stringify({ level: 'error', msg: `bounce ${i}`, user: { id: i % 3 } })),
  },
])
let failed = 0
for (const [name, test] of Object.entries(TESTS).filter(([name]) => name.includes(only))) {
  const context = await browser.newContext({ viewport: { width: 1400, height: 900 }, acceptDownloads: true })
  const page = await context.newPage()
  page.setDefaultTimeout(15_000)
  const faults = []
  page.on('pageerror', (error) => faults.push(error.message))
  // Chromium itself tries to style text that is typed over other text.
  const isFault = (text) => /Content Security Policy/.test(text) && !/Applying inline style/.test(text)
  page.on('console', (message) => isFault(message.text()) && faults.push(message.text()))
  const start = Date.now()
  try {
    const figure = await test({ browser, page, server })
    check(!faults.length, `the page has no errors: ${faults}`)
    const seconds = ((Date.now() - start) / 1000).toFixed(1)
    console.log(`page: ${name} (${seconds} s)${figure ? `: ${figure}` : ''}`)
  } catch (error) {
    failed++
    console.log(`page FAILED: ${name}: ${error.message}`)
    await page.screenshot({ path: join(tmpdir(), `skald-page-failed-${failed}.png`) }).catch(() => {})
  }
  await context.close()
}
await browser.close()
await server.end()
rmSync(folder, { recursive: true, force: true })
process.exit(failed ? 1 : 0)
