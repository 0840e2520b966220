module examples

go 1.22

require broky v0.0.0

replace broky => ../clients/go
