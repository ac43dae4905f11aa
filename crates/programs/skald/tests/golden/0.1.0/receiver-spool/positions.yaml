positions: {}
