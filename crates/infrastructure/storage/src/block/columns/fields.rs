//! Extracts the fields of the lines of a row group into columns.
//!
//! A line is parsed unless its template has a [`Layout`], which tells where its values are.

use skald_model::{ColumnSource, FieldReader, FieldValues};

use super::FieldOptions;
use super::build::Candidate;
use super::layout::Layout;
use super::values::ColumnBuilder;
use crate::block::derived::PageTemplates;
use crate::block::line_index::PageText;

/// A layout costs about as much as parsing two lines, so a template gets one with this many.
const MIN_LAYOUT_LINES: u8 = 3;
/// The memory for the layouts of a row group.
const MAX_LAYOUT_BYTES: usize = 2 << 20;

pub(super) struct FieldsBuilder {
    options: FieldOptions,
    reader: Box<dyn FieldReader>,
    values: FieldValues,
    rows: usize,
    formats: ColumnBuilder,
    /// Indexed like [`FieldReader::fields`].
    columns: Vec<ColumnBuilder>,
    /// Indexed like the templates.
    templates: Vec<Template>,
    layout_bytes: usize,
    wildcard_ends: Vec<u32>,
}

/// What is known about the fields of a template.
#[derive(Default)]
struct Template {
    parsed_lines: u8,
    shortcut: Option<Box<Shortcut>>,
}

struct Shortcut {
    /// The index of its format in the dictionary.
    format: u16,
    constants: Vec<Constant>,
    layout: Layout,
}

/// A field that has one value in all lines of a template.
struct Constant {
    field: u32,
    /// The index of the value in the dictionary.
    index: u16,
}

impl FieldsBuilder {
    pub(super) fn new(options: FieldOptions) -> Self {
        Self {
            reader: (options.readers.0)(),
            options,
            values: FieldValues::default(),
            rows: 0,
            formats: ColumnBuilder::default(),
            columns: Vec::new(),
            templates: Vec::new(),
            layout_bytes: 0,
            wildcard_ends: Vec::new(),
        }
    }

    /// `dictionary_bytes` tracks the memory of all dictionaries in the row group.
    pub(super) fn add_page(
        &mut self,
        page: &PageText<'_>,
        templates: Option<&PageTemplates<'_>>,
        dictionary_bytes: &mut usize,
    ) {
        self.templates.resize_with(templates.map_or(0, |known| known.dictionary.len()), Template::default);
        for (position, line) in page.iter().enumerate() {
            match templates {
                Some(templates) => {
                    let index = templates.indices[position];
                    self.add_line(line, index.into(), templates, dictionary_bytes);
                }
                None => self.parse(line, dictionary_bytes),
            }
            self.rows += 1;
        }
    }

    #[inline]
    fn add_line(
        &mut self,
        line: &[u8],
        index: u32,
        templates: &PageTemplates<'_>,
        dictionary_bytes: &mut usize,
    ) {
        let template = &mut self.templates[index as usize];
        if let Some(shortcut) = &template.shortcut
            && !self.reader.is_exhausted()
        {
            self.formats.push_known(self.rows, shortcut.format, &mut 0);
            for Constant { field, index } in &shortcut.constants {
                self.columns[*field as usize].push_known(self.rows, *index, dictionary_bytes);
            }
            for (field, value) in shortcut.layout.values(line, &mut self.wildcard_ends) {
                self.columns[field as usize].push(self.rows, value, dictionary_bytes);
            }
            return;
        }

        template.parsed_lines = template.parsed_lines.saturating_add(1);
        let is_due = template.parsed_lines == MIN_LAYOUT_LINES && self.layout_bytes < MAX_LAYOUT_BYTES;
        self.parse(line, dictionary_bytes);
        if is_due {
            self.templates[index as usize].shortcut =
                self.find_shortcut(line, templates.dictionary.get(index), dictionary_bytes);
        }
    }

    fn parse(&mut self, line: &[u8], dictionary_bytes: &mut usize) {
        let format = self.reader.read(line, &mut self.values);
        // The dictionary of formats is tiny, so it does not count toward `dictionary_bytes`.
        self.formats.push(self.rows, &[format as u8], &mut 0);

        // Create a column for each field that this line has introduced.
        for field in &self.reader.fields()[self.columns.len()..] {
            let is_excluded = self.options.excluded.contains(&field.name);
            self.columns.push(ColumnBuilder::for_field(self.options.priority(&field.name), is_excluded));
        }

        for (field, value) in self.values.iter() {
            let column = &mut self.columns[field as usize];
            column.push(self.rows, value, dictionary_bytes);
            if column.is_abandoned {
                self.reader.skip(field);
            }
        }
    }

    /// `line` must be the one that was parsed last.
    fn find_shortcut(
        &mut self,
        line: &[u8],
        template: &[u8],
        dictionary_bytes: &mut usize,
    ) -> Option<Box<Shortcut>> {
        let layout = Layout::new(template, line, &self.reader.value_spans(line)?)?;

        let mut constants = Vec::new();
        for (field, _) in self.values.iter().filter(|(field, _)| !layout.has(*field)) {
            let index = self.columns[field as usize].last_index(dictionary_bytes);
            constants.extend(index.map(|index| Constant { field, index }));
        }

        self.layout_bytes += size_of::<Shortcut>() + size_of_val(&constants[..]) + layout.memory_bytes();
        Some(Box::new(Shortcut { format: self.formats.last_index(&mut 0)?, constants, layout }))
    }

    /// Returns the format column and the fields.
    pub(super) fn into_candidates(self, dictionary_bytes: &mut usize) -> Vec<Candidate> {
        let mut candidates = vec![Candidate {
            source: ColumnSource::Format,
            name: String::new(),
            keys: self.reader.overwriting_keys().map(|keys| keys.join(",")),
            builder: self.formats,
        }];

        for (mut builder, field) in self.columns.into_iter().zip(self.reader.fields()) {
            builder.intern_pending(dictionary_bytes);
            // A field without values is normally left out, which tells queries that it is null. It is listed
            // if it has no `json_path`, as happens once it has held an object or an array: a query that looks
            // it up by path may find a value, and must therefore read the lines.
            if builder.is_abandoned || !builder.indices.is_empty() || field.json_path.is_none() {
                let name = field.name.clone();
                let keys = field.json_path.clone();
                candidates.push(Candidate { source: ColumnSource::Field, name, keys, builder });
            }
        }
        candidates
    }
}
