/** The search field. It starts as a `<textarea>` and upgrades to the LogQL editor once that bundle has loaded. */
import { HistoryCursor, addToHistory } from './history';
const PLACEHOLDER = innerWidth < 500 ? 'Search all logs' : 'Search all logs: timeout OR refused, status:500, -health';
export class SearchField {
    completions;
    onSubmit;
    /** Root element. It persists across renders, so at most one editor is created. */
    element = document.createElement('div');
    textarea = document.createElement('textarea');
    editor;
    isLoading = false;
    /** True during IME composition. Removing the textarea then would discard the uncommitted text. */
    isComposing = false;
    error = '';
    history = new HistoryCursor();
    constructor(completions, onSubmit) {
        this.completions = completions;
        this.onSubmit = onSubmit;
        const { textarea } = this;
        textarea.rows = 1;
        textarea.placeholder = PLACEHOLDER;
        textarea.spellcheck = false;
        textarea.autocapitalize = 'off';
        textarea.ariaLabel = 'Search';
        textarea.addEventListener('keydown', (event) => {
            if (event.isComposing)
                return;
            if (event.key === 'Escape')
                textarea.blur();
            else if (event.key === 'Enter' && !event.shiftKey)
                this.submit(textarea.value);
            else if (event.key === 'ArrowUp' && !textarea.value.includes('\n'))
                this.recall(textarea.value, 1);
            else if (event.key === 'ArrowDown' && !textarea.value.includes('\n'))
                this.recall(textarea.value, -1);
            else
                return;
            event.preventDefault();
        });
        textarea.addEventListener('compositionstart', () => (this.isComposing = true));
        textarea.addEventListener('compositionend', () => (this.isComposing = false));
        this.element.append(textarea);
    }
    set text(text) {
        if (this.editor)
            this.editor.text = text;
        else if (text !== this.textarea.value)
            this.textarea.value = text;
    }
    /** Runs a search and adds it to the history. */
    submit = (text) => {
        this.text = text;
        this.history.reset();
        addToHistory(text.trim());
        this.onSubmit(text);
    };
    /** Replaces `current` with an older or newer search. Returns false if there is none. */
    recall = (current, step) => {
        const text = this.history.move(current, step);
        if (text !== undefined)
            this.text = text;
        return text !== undefined;
    };
    focus() {
        ;
        (this.editor ?? this.textarea).focus();
    }
    /** Underlines the position that a server error refers to. */
    showError(error) {
        this.error = error;
        this.editor?.showError(error);
    }
    /** Lazily loads the editor and replaces the textarea with it. If loading fails, the textarea remains. */
    async loadEditor() {
        if (this.isLoading)
            return;
        this.isLoading = true;
        const module = await import('./editor').catch(() => undefined);
        if (!module)
            return;
        const { textarea } = this;
        while (this.isComposing)
            await new Promise((resolve) => textarea.addEventListener('compositionend', resolve, { once: true }));
        const hasFocus = textarea.matches(':focus');
        const container = document.createElement('div');
        this.element.append(container);
        this.editor = new module.Editor(container, PLACEHOLDER, this.completions, this.submit, this.recall);
        this.editor.text = textarea.value;
        this.editor.select(textarea.selectionStart, textarea.selectionEnd);
        if (hasFocus)
            this.editor.focus();
        textarea.remove();
        this.editor.showError(this.error);
    }
}
